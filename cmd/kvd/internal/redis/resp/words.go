package resp

import (
	"bytes"
	"errors"
	"fmt"
	"strconv"
	"strings"
)

// SplitWords splits a line into words as redis-cli does. An opening quote may appear inside a word,
// but a closing quote must end the word.
func SplitWords(line []byte) (words [][]byte, err error) {
	text := make([]byte, 0, len(line)) // backing memory for all words
	for {
		line = bytes.TrimLeft(line, spaceBytes)
		if len(line) == 0 {
			return words, nil
		}

		start := len(text)
		for len(line) > 0 && !isSpace(line[0]) {
			if quote := line[0]; quote == '"' || quote == '\'' {
				if text, line, err = unquoteWord(text, line); err != nil {
					return nil, err
				}
				continue
			}
			text = append(text, line[0])
			line = line[1:]
		}
		words = append(words, text[start:len(text):len(text)])
	}
}

const spaceBytes = " \t\r\n\v\f"

func isSpace(b byte) bool { return strings.IndexByte(spaceBytes, b) >= 0 }

// unquoteWord appends the quoted string at the start of line to text, and returns the rest of line.
func unquoteWord(text, line []byte) (longer, rest []byte, err error) {
	quote := line[0]
	for i := 1; i < len(line); i++ {
		b := line[i]
		switch {
		case b == quote && i+1 < len(line) && !isSpace(line[i+1]):
			return nil, nil, fmt.Errorf("unexpected %.40q after a closing quote", line[i+1:])
		case b == quote:
			return text, line[i+1:], nil
		case b != '\\' || i+1 == len(line):
			text = append(text, b)
		case quote == '\'':
			if line[i+1] == '\'' {
				i++
			}
			text = append(text, line[i])
		default:
			var n int
			b, n = unescape(line[i+1:])
			text = append(text, b)
			i += n
		}
	}

	return nil, nil, errors.New("missing closing quote")
}

// unescape decodes the escape sequence at the start of b, which follows a backslash inside double
// quotes. It returns the decoded byte and the number of bytes consumed.
func unescape(b []byte) (byte, int) {
	if len(b) >= 3 && b[0] == 'x' {
		if n, err := strconv.ParseUint(string(b[1:3]), 16, 8); err == nil {
			return byte(n), 3
		}
	}
	if i := strings.IndexByte("nrtba", b[0]); i >= 0 {
		return "\n\r\t\b\a"[i], 1
	}
	return b[0], 1
}
