package cli

import (
	"bytes"
	"encoding/json"
	"strings"
	"testing"
	"unicode"
	"unicode/utf8"
)

// shown returns what a terminal receives of text that is written in pieces of the given size.
func shown(text string, size int) string {
	var screen bytes.Buffer
	out := &terminal{raw: &screen}
	for ; text != ""; text = text[min(size, len(text)):] {
		_, _ = out.Write([]byte(text[:min(size, len(text))]))
	}
	return screen.String()
}

func TestTerminalReceivesOnlyText(t *testing.T) {
	for text, want := range map[string]string{
		"größe\t👩\u200d💻 \\ \"\ufffd\"\r\nnext": "größe\t👩\u200d💻 \\ \"\ufffd\"\r\nnext",
		"\x1b[2J\x1b]0;title\a":                 `\u001b[2J\u001b]0;title\u0007`,
		"good\rbad\b\x7f\x00":                   `good\u000dbad\u0008\u007f\u0000`,
		"\u009b2J\u202e":                        `\u009b2J\u202e`,
		"\x9b2J\xe2\x80":                        `\x9b2J\xe2\x80`,
	} {
		for _, size := range []int{1, 2, 100} {
			if got := shown(text+"\n", size); got != want+"\n" {
				t.Errorf("%q in pieces of %d is shown as %q, want %q", text, size, got, want)
			}
		}
	}
}

func FuzzTerminal(f *testing.F) {
	f.Add("\x1b\u009b\x7f\r\n\xc2")
	f.Fuzz(func(t *testing.T, text string) {
		got := shown(text+"\n", 1)
		plain := strings.NewReplacer("\r\n", "", "\n", "", "\t", "").Replace(got)
		if !utf8.ValidString(got) || strings.ContainsFunc(plain, unicode.IsControl) {
			t.Errorf("%q is shown as %q", text, got)
		}

		encoded, _ := json.Marshal(text)
		var want, decoded string
		_ = json.Unmarshal(encoded, &want)
		if err := json.Unmarshal([]byte(shown(string(encoded), 3)), &decoded); err != nil || decoded != want {
			t.Errorf("the JSON of %q is shown as that of %q: %v", text, decoded, err)
		}
	})
}
