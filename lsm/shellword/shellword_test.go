package shellword

import (
	"os/exec"
	"strings"
	"testing"
)

var shellWords = map[string]string{
	"cart/tom":             "cart/tom",
	"user@example.com:1,2": "user@example.com:1,2",
	"größe":                "größe",
	"":                     "''",
	"=ls":                  "'=ls'",
	"~":                    "'~'",
	"{a,b}*":               "'{a,b}*'",
	"tom;echo jerry":       "'tom;echo jerry'",
	"$(echo a)`echo b`!":   "'$(echo a)`echo b`!'",
	`it's a \`:             `'it'\''s a \'`,
	"\x1b[2J7":             `$'\033[2J7'`,
	"\xffü\u202e":          `$'\377ü\342\200\256'`,
	"\n';echo jerry;'\\":   `$'\012\047;echo jerry;\047\134'`,
}

func TestQuote(t *testing.T) {
	for text, want := range shellWords {
		if got := Quote(text); got != want {
			t.Errorf("%q is quoted as %s, want %s", text, got, want)
		}
	}
}

func TestShellReadsQuotedTextAsOneWord(t *testing.T) {
	if _, err := exec.LookPath("bash"); err != nil {
		t.Skip(err)
	}
	for text := range shellWords {
		got, err := exec.Command("bash", "-c", "printf '<%s>' "+Quote(text)).Output()
		if err != nil || string(got) != "<"+text+">" {
			t.Errorf("bash reads %q as %q: %v", text, got, err)
		}

		// Some versions of sh lack $'...'. They may misread the word, but must not split it.
		got, err = exec.Command("sh", "-c", "set -- "+Quote(text)+"; echo $#").Output()
		if err != nil || strings.TrimSpace(string(got)) != "1" {
			t.Errorf("sh reads %q as %q words: %v", text, got, err)
		}
	}
}
