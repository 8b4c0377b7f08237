package script

import (
	"os"
	"strconv"
	"strings"
	"testing"

	"kvd/cmd/kvd/internal/redis/resp"
)

type conformanceCase struct{ text, want string }

// conformanceCases returns scripts, and the quoted replies of Redis to them. Those of conformance.txt are from Redis
// 7.0; those of language.txt are the same in all versions.
func conformanceCases(t testing.TB) []conformanceCase {
	return append(readCases(t, "testdata/conformance.txt"), readCases(t, "testdata/language.txt")...)
}

func readCases(t testing.TB, path string) (all []conformanceCase) {
	data, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	for _, line := range lines(string(data)) {
		text, quoted, _ := strings.Cut(line, " => ")
		want, err := strconv.Unquote(quoted)
		if err != nil {
			t.Fatal(line, err)
		}
		all = append(all, conformanceCase{text, want})
	}
	return all
}

func TestRepliesEqualThoseOfRedis(t *testing.T) {
	e := NewEngine(testLimits)
	for _, c := range conformanceCases(t) {
		w := &resp.Writer{V3: strings.HasPrefix(c.text, "--[[RESP3]]")}
		if got, err := run(e, Invocation{Reply: w}, c.text); got != c.want || err != nil {
			t.Errorf("%s\n  is %q, %v\nwant %q", c.text, got, err, c.want)
		}
	}
}
