package replica_test

import (
	"strings"
	"testing"

	"kvd/replication/internal/member/replica"
)

func TestPageDigestsTellPagesApart(t *testing.T) {
	sums := map[uint64]string{}
	add := func(name string, more bool, parts ...string) {
		sum := replica.NewPageDigest()
		for i := 0; i < len(parts); i += 2 {
			sum.Add([]byte(parts[i]), []byte(parts[i+1]))
		}
		d := sum.Finish(more)
		if other, ok := sums[d]; ok {
			t.Errorf("%s has the digest of %s", name, other)
		}
		sums[d] = name
	}
	add("empty", false)
	add("empty, more", true)
	add("a pair", false, "ab", "c")
	add("a pair, more", true, "ab", "c")
	add("the same bytes, another key", false, "a", "bc")
	add("two pairs", false, "ab", "c", "d", "e")
	add("the same bytes in one pair", false, "ab", "cde")
	add("the same bytes and a length in one pair", false, "ab", "c\x01de")
	add("other order", false, "d", "e", "ab", "c")
	long := strings.Repeat("v", 10000)
	add("long", false, "k", long)
	add("long, another end", false, "k", long+"w")
	const golden = 0x61467ff9dc461ac6 // of 02 01 "ab" "c" 01
	if sums[golden] != "a pair, more" {
		t.Errorf("the page digest differs from that of earlier versions")
	}
}
