package service

import (
	"maps"
	"os"
	"path/filepath"
	"testing"

	"github.com/BurntSushi/toml"
)

func TestWithSettingsChangesOnlyTheGivenKeys(t *testing.T) {
	for text, want := range map[string]string{
		"":                                 `id = "n2"` + "\n",
		"# id = \"n1\"\ncache = 1":         "# id = \"n1\"\ncache = 1\nid = \"n2\"\n",
		" 'id'='n1'\n# kept\nidle = 'x'\n": "id = \"n2\"\n# kept\nidle = 'x'\n",
		"id = 'n2' # kept\n":               "id = 'n2' # kept\n",
		"id = '''\nn1'''\n":                "",
		"zone = '''\nid = 1\n'''\n":        "",
		"id =":                             "",
	} {
		got, err := WithSettings(text, map[string]string{"id": "n2"})
		if got != want || (err != nil) != (want == "") {
			t.Errorf("%q: got %q, %v; want %q", text, got, err, want)
		}
	}
}

func TestUpdateConfigKeepsLinkAndMode(t *testing.T) {
	dir := t.TempDir()
	file, link := filepath.Join(dir, "file"), filepath.Join(dir, "link")
	if err := ReplaceFile(file, nil, 0o640, -1, -1); err != nil {
		t.Fatal(err)
	}
	if err := os.Symlink(file, link); err != nil {
		t.Fatal(err)
	}
	if err := UpdateConfig(link, map[string]string{"id": "n2"}); err != nil {
		t.Fatal(err)
	}
	if info, err := os.Stat(file); err != nil || info.Mode() != 0o640 || info.Size() == 0 {
		t.Fatal(info, err)
	}
}

func TestEnvironmentFileIsReadAsSystemdDoes(t *testing.T) {
	got := parseEnvironment("# A=1\n;B=2\nC=\"x y\"\r\n D = 'z' \nE=a=b\nF=\nG\nH=\"\nI=1")
	want := map[string]string{"C": "x y", "D": "z", "E": "a=b", "F": "", "H": "\nI=1"}
	if !maps.Equal(got, want) {
		t.Error(got)
	}

	for text, value := range map[string]string{
		`a\\b\c`:        `a\bc`,
		"a,\\\n  b":     "a,  b",
		`a  b\  `:       "a  b ",
		`a"b" 'c' # d`:  `a"b" 'c' # d`,
		`\"a"`:          `"a"`,
		"'a\\\nB=\"b'":  "a\\\nB=\"b",
		`"a\"\\\$\n\'"`: `a"\$\n\'`,
		"\"a\\\nb\nc\"": "ab\nc",
		`"a" 'b' c "d"`: `abc "d"`,
	} {
		got := parseEnvironment("A=" + text + "\nZ=z\\")
		if !maps.Equal(got, map[string]string{"A": value, "Z": "z"}) {
			t.Errorf("%q: got %q, want %q", text, got, value)
		}
	}
}

func FuzzServiceFiles(f *testing.F) {
	f.Add("# a\nid = 'n1'\nA=\"b\"\n")
	f.Fuzz(func(t *testing.T, text string) {
		parseEnvironment(text)
		edited, err := WithSettings(text, map[string]string{"id": "n2"})
		if err != nil {
			return
		}
		var values map[string]any
		if _, err := toml.Decode(edited, &values); err != nil || values["id"] != "n2" {
			t.Fatalf("%q: %v", edited, err)
		}
	})
}
