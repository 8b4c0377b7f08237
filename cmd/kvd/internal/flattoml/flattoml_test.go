package flattoml

import (
	"slices"
	"strings"
	"testing"

	"github.com/BurntSushi/toml"
)

func TestNestedSettingIsRefusedBeforeItIsParsed(t *testing.T) {
	for _, line := range []string{
		"a" + strings.Repeat(".a", 10_000) + " = 1",
		`"a"` + strings.Repeat(` . 'a'`, 10_000) + " = 1",
		"a = " + strings.Repeat("[", 10_000),
		"a = " + strings.Repeat("{a=", 10_000),
		"[a]",
		"[[a]]",
	} {
		err := Decode([]byte("text = '''\n''' # it's\n"+line), new(map[string]any))
		if err == nil || !strings.HasPrefix(err.Error(), "line 3 has a table") {
			t.Errorf("%.20s: %v", line, err)
		}
	}
}

// FuzzDecode checks that Decode accepts exactly the valid files without nesting.
func FuzzDecode(f *testing.F) {
	for _, text := range []string{
		"a = \"x.y[{\" # [z] {\nb = 1.5", "a = [\n\"[::1]:1\", # [\n1.5,\n]", `a = "\"{"`, `a = '\'` + "\n[b]",
		`a = """{""""` + "\nb.c = 1", "a = '''\n[b]\n'''", `"a.b" = 1`, "a = [[1]]", "a = {}", "\ufeff[a]",
		"a = \"\"\nb = ''\nc.d = ''", "a = \"\"\"\\\n{\"\"\"",
	} {
		f.Add(text)
	}
	f.Fuzz(func(t *testing.T, text string) {
		var got, want map[string]any
		if len(text) > 1000 || toml.Unmarshal([]byte(text), &want) != nil {
			return
		}
		isFlat := true
		for _, v := range want {
			list, isList := v.([]any)
			if isList {
				isFlat = isFlat && !slices.ContainsFunc(list, isContainer)
			} else {
				isFlat = isFlat && !isContainer(v)
			}
		}
		if err := Decode([]byte(text), &got); (err == nil) != isFlat {
			t.Errorf("%q: %v", text, err)
		}
	})
}

func isContainer(v any) bool {
	switch v.(type) {
	case []any, map[string]any, []map[string]any:
		return true
	}
	return false
}
