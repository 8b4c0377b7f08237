package service

import (
	"errors"
	"io/fs"
	"os"
	"strings"

	"kvd/lsm/smallfile"
)

// ReadEnvironment returns the variables that systemd takes from the environment file at path. A
// file that does not exist has none. Neither has the empty file that the package installs, although
// only root can open it.
func ReadEnvironment(path string) (map[string]string, error) {
	info, err := os.Stat(path)
	if errors.Is(err, fs.ErrNotExist) || (err == nil && info.Size() == 0) {
		return nil, nil
	}
	b, err := smallfile.Read(path)
	return parseEnvironment(string(b)), err
}

const (
	blanks   = " \t"
	lineEnds = "\n\r"
)

// parseEnvironment follows the description of EnvironmentFile= in systemd.exec(5).
func parseEnvironment(text string) map[string]string {
	variables := map[string]string{}
	for text != "" {
		text = strings.TrimLeft(text, blanks+lineEnds)
		line := text
		if end := strings.IndexAny(text, lineEnds); end >= 0 {
			line = text[:end]
		}

		name, _, isAssignment := strings.Cut(line, "=")
		if !isAssignment || name == "" || name[0] == '#' || name[0] == ';' {
			text = text[len(line):]
			continue
		}
		variables[strings.TrimRight(name, blanks)], text = cutValue(text[len(name)+1:])
	}
	return variables
}

// cutValue splits text after the value at its start. A value is any number of quoted parts, and
// then an unquoted part up to the end of the line. An unclosed quote extends to the end of text.
func cutValue(text string) (value, rest string) {
	var all strings.Builder
	for {
		var part string
		text = strings.TrimLeft(text, blanks)
		switch {
		case strings.HasPrefix(text, "'"):
			part, text, _ = strings.Cut(text[1:], "'")
		case strings.HasPrefix(text, `"`):
			part, text = cutDoubleQuoted(text[1:])
		default:
			part, text = cutUnquoted(text)
			return all.String() + part, text
		}
		all.WriteString(part)
	}
}

// cutDoubleQuoted splits text at the closing quote. As in a shell, a backslash is kept unless it
// precedes a character that is special between double quotes.
func cutDoubleQuoted(text string) (value, rest string) {
	var b []byte
	for i := 0; i < len(text); i++ {
		switch {
		case text[i] == '"':
			return string(b), text[i+1:]
		case text[i] != '\\':
			b = append(b, text[i])
		case i+1 == len(text) || text[i+1] == '\n': // a continued line
			i++
		case strings.IndexByte("\"\\`$", text[i+1]) >= 0:
			i++
			b = append(b, text[i])
		default:
			b = append(b, '\\')
		}
	}
	return string(b), ""
}

// cutUnquoted splits text at the end of its line. A backslash continues the line, or preserves the
// next character.
func cutUnquoted(text string) (value, rest string) {
	var b []byte
	kept := 0 // the length of b without its trailing blanks
	i := 0
	for ; i < len(text) && strings.IndexByte(lineEnds, text[i]) < 0; i++ {
		c := text[i]
		if c != '\\' {
			b = append(b, c)
		} else if i++; i < len(text) && strings.IndexByte(lineEnds, text[i]) < 0 {
			b = append(b, text[i])
		}
		if strings.IndexByte(blanks, c) < 0 {
			kept = len(b)
		}
	}
	return string(b[:kept]), text[min(i, len(text)):]
}
