// Package flattoml decodes TOML files that have only top-level keys: the configuration file and
// credentials.
//
// The parser recurses for each level of nesting, and stores the whole path of every key and of each
// of its parents. Its memory thus grows with the square of the input: 20 KB of dotted names take
// more than 256 MiB. Tables are therefore refused before it sees them.
package flattoml

import (
	"bytes"
	"errors"
	"fmt"
	"regexp"

	"github.com/BurntSushi/toml"
)

var (
	// literal matches the four kinds of strings, and comments.
	literal = regexp.MustCompile(`(?s)"""(?:[^\\]|\\.)*?"{3,5}|'''.*?'{3,5}|` +
		`"(?:[^"\\\n]|\\.)*"|'[^'\n]*'|#[^\n]*`)
	// nesting matches an inline table, the header of a table, a dotted name, and an array within an
	// array, in a text without literals.
	nesting = regexp.MustCompile(`(?m)\{|^[^=\n]*(?:\[|\.[^=\n]*=)|\[[^\]]*\[`)
)

// Decode stores the values of a file in v. An error names the line, but never quotes it, because it
// may have a secret.
func Decode(text []byte, v any) error {
	structure := literal.ReplaceAllFunc(text, func(match []byte) []byte {
		return bytes.Repeat([]byte("\n"), bytes.Count(match, []byte("\n")))
	})
	if at := nesting.FindIndex(structure); at != nil {
		return fmt.Errorf(`line %d has a table, a dotted name or a nested array, but the file is `+
			`limited to one level; write each setting as name = "value"`,
			1+bytes.Count(structure[:at[1]], []byte("\n")))
	}

	err := toml.Unmarshal(text, v)
	if e, ok := errors.AsType[toml.ParseError](err); ok {
		return fmt.Errorf(`line %d is not valid TOML; write each setting once, as name = "value"`,
			e.Position.Line)
	}
	return err
}
