// Package shellword quotes keys, names and paths for the commands that messages suggest.
//
// An operator pastes such a command into a shell, and the users of an application often choose its
// keys. Go's quoting does not suffice, because a shell expands $(...) between double quotes. Text
// with control characters is written as $'...', which bash, zsh and POSIX.1-2024 define.
//
// The package is not part of the stable API.
package shellword

import (
	"fmt"
	"strings"
	"unicode"
	"unicode/utf8"
)

// Quote formats s as one word of a suggested command. The result is printable, and is s itself
// if no shell would interpret s. An argument cannot hold a zero byte, so a shell drops the text
// from there on.
func Quote(s string) string {
	// zsh expands a word that begins with an equals sign.
	if s != "" && s[0] != '=' && !strings.ContainsFunc(s, isSpecialInShell) {
		return s
	}
	if !strings.ContainsFunc(s, isUnprintable) {
		return "'" + strings.ReplaceAll(s, "'", `'\''`) + "'"
	}

	// A shell without $'...' would end the word at \', so the quote is written as a number too.
	var word strings.Builder
	for s != "" {
		r, size := utf8.DecodeRuneInString(s)
		if isUnprintable(r) || r == '\'' || r == '\\' {
			for _, b := range []byte(s[:size]) {
				fmt.Fprintf(&word, `\%03o`, b)
			}
		} else {
			word.WriteRune(r)
		}
		s = s[size:]
	}
	return "$'" + word.String() + "'"
}

func isSpecialInShell(r rune) bool {
	return !unicode.IsLetter(r) && !unicode.IsDigit(r) && !strings.ContainsRune("_./:,-+=@%", r)
}

// isUnprintable includes the rune that stands for invalid UTF-8.
func isUnprintable(r rune) bool { return !unicode.IsPrint(r) || r == utf8.RuneError }
