package formats

import (
	"bufio"
	"bytes"
	"compress/gzip"
	"errors"
	"fmt"
	"io"
	"strings"
	"unicode"
	"unicode/utf16"
	"unicode/utf8"
)

// windowBytes is the length of the prefix from which a file's format is detected.
const windowBytes = 64 << 10

const (
	byteOrderMark = "\ufeff" // Windows tools put it before UTF-8

	notText = "invalid text encoding; specify --encoding (such as windows-1252) or save the file " +
		"as UTF-8"
)

// Encodings maps each value of --encoding to a function that decodes the next character. It returns
// noRune for an invalid one.
var Encodings = map[string]func(*bufio.Reader) (rune, error){
	"utf-8":        nil, // needs no conversion
	"utf-16le":     func(r *bufio.Reader) (rune, error) { return utf16Rune(r, 0, 1) },
	"utf-16be":     func(r *bufio.Reader) (rune, error) { return utf16Rune(r, 1, 0) },
	"windows-1252": windows1252Rune,
}

const noRune rune = -1

// openText returns the content of in as UTF-8 without a byte order mark. It decompresses gzip and
// rejects known binary formats. An invalid character becomes a byte that is invalid in UTF-8, so
// that the format's reader can report its position.
func openText(name string, in io.Reader, encoding string) (*bufio.Reader, error) {
	r := bufio.NewReaderSize(in, windowBytes)
	start, err := startOf(r)
	if err == nil && bytes.HasPrefix(start, []byte("\x1f\x8b")) {
		var unpacked *gzip.Reader
		if unpacked, err = gzip.NewReader(r); err == nil {
			r = bufio.NewReaderSize(unzipped{unpacked}, windowBytes)
			start, err = startOf(r)
		}
	}
	if err != nil {
		return nil, fmt.Errorf("%s: %w", name, err)
	}
	if err := refuseBinary(name, start); err != nil {
		return nil, err
	}
	found := detectEncoding(start)
	if encoding == "" {
		encoding = found
	} else if marked(start) && encoding != found {
		return nil, &fileError{fmt.Sprintf("%s has the byte order mark of %s, not of %s", name,
			found, encoding), "omit --encoding"}
	}
	if next := Encodings[encoding]; next != nil {
		r = bufio.NewReaderSize(&decoder{r: r, next: next}, windowBytes)
	}
	if start, _ := r.Peek(len(byteOrderMark)); string(start) == byteOrderMark {
		_, err = r.Discard(len(byteOrderMark))
	}
	return r, err
}

// unzipped reads a gzip stream and reports truncation with a clear error.
type unzipped struct{ r *gzip.Reader }

func (u unzipped) Read(p []byte) (int, error) {
	n, err := u.r.Read(p)
	if errors.Is(err, io.ErrUnexpectedEOF) {
		err = errors.New("the compressed file is truncated")
	}
	return n, err
}

// startOf returns up to 16 bytes from the start of r without consuming them.
func startOf(r *bufio.Reader) ([]byte, error) {
	start, err := r.Peek(16)
	if errors.Is(err, io.EOF) {
		err = nil
	}
	return start, err
}

// marked reports whether a file begins with the byte order mark of its encoding.
func marked(start []byte) bool {
	return bytes.HasPrefix(start, []byte(byteOrderMark)) ||
		bytes.HasPrefix(start, []byte("\xff\xfe")) || bytes.HasPrefix(start, []byte("\xfe\xff"))
}

// detectEncoding detects UTF-16 by its byte order mark, or by the zero byte of a leading ASCII
// character. Single-byte encodings cannot be detected.
func detectEncoding(start []byte) string {
	switch {
	case len(start) < 2:
	case start[0] == 0xff && start[1] == 0xfe, start[0] != 0 && start[1] == 0:
		return "utf-16le"
	case start[0] == 0xfe && start[1] == 0xff, start[0] == 0 && start[1] != 0:
		return "utf-16be"
	}
	return "utf-8"
}

// binaries lists the magic numbers of binary formats, and the commands that extract their text.
var binaries = []struct{ sign, form, command string }{
	{"\x28\xb5\x2f\xfd", "compressed with zstd", "zstd -dc"},
	{"\xfd7zXZ\x00", "compressed with xz", "xz -dc"},
	{"BZh", "compressed with bzip2", "bzip2 -dc"},
	{"PK\x03\x04", "a zip archive", "unzip -p"},
}

func refuseBinary(name string, start []byte) error {
	lower := strings.ToLower(name)
	for _, b := range binaries {
		switch {
		case !bytes.HasPrefix(start, []byte(b.sign)):
		case strings.HasSuffix(lower, ".xlsx"), strings.HasSuffix(lower, ".ods"):
			return &fileError{name + " is a spreadsheet workbook", "save it as CSV UTF-8"}
		default:
			return &fileError{name + " is " + b.form, "try: " + through(b.command, name)}
		}
	}
	if bytes.HasPrefix(start, []byte("REDIS0")) {
		return &fileError{name + " is a Redis RDB dump, which kvd cannot read",
			"load it into a Redis server and import from there; see docs/import-export.md"}
	}
	return nil
}

// through returns a command line that pipes a file through command into kvd import.
func through(command, name string) string {
	if name != "stdin" {
		command += " " + name
	}
	return command + " | kvd import -"
}

// decoder converts another encoding to UTF-8.
type decoder struct {
	r     *bufio.Reader
	next  func(*bufio.Reader) (rune, error)
	space [utf8.UTFMax]byte
	rest  []byte // the part of the last character that did not fit
}

func (d *decoder) Read(p []byte) (int, error) {
	n := copy(p, d.rest)
	d.rest = d.rest[n:]
	for n < len(p) && (n == 0 || d.r.Buffered() > 0) {
		c, err := d.next(d.r)
		if err != nil && n > 0 {
			break // the next Read repeats the error
		}
		if err != nil {
			return 0, err
		}
		if c == noRune {
			d.rest = append(d.space[:0], 0xff)
		} else {
			d.rest = utf8.AppendRune(d.space[:0], c)
		}
		copied := copy(p[n:], d.rest)
		d.rest = d.rest[copied:]
		n += copied
	}
	return n, nil
}

// utf16Rune reads one UTF-16 character. low and high are the byte offsets within a code unit.
func utf16Rune(r *bufio.Reader, low, high int) (rune, error) {
	unit, err := r.Peek(2)
	if len(unit) == 1 && errors.Is(err, io.EOF) {
		_, err = r.Discard(1)
		return noRune, err
	}
	if err != nil {
		return 0, err
	}
	c := rune(unit[low]) | rune(unit[high])<<8
	if _, err := r.Discard(2); err != nil || !utf16.IsSurrogate(c) {
		return c, err
	}
	if unit, err = r.Peek(2); err != nil && !errors.Is(err, io.EOF) {
		return 0, err
	}
	if len(unit) == 2 {
		c = utf16.DecodeRune(c, rune(unit[low])|rune(unit[high])<<8)
		if c != unicode.ReplacementChar {
			_, err = r.Discard(2)
			return c, err
		}
	}
	return noRune, nil
}

// windows1252 has the characters from 0x80 to 0x9f, in which it differs from Unicode.
var windows1252 = [32]rune{
	'€', noRune, '‚', 'ƒ', '„', '…', '†', '‡', 'ˆ', '‰', 'Š', '‹', 'Œ', noRune, 'Ž', noRune,
	noRune, '‘', '’', '“', '”', '•', '–', '—', '˜', '™', 'š', '›', 'œ', noRune, 'ž', 'Ÿ',
}

func windows1252Rune(r *bufio.Reader) (rune, error) {
	b, err := r.ReadByte()
	if 0x80 <= b && b <= 0x9f {
		return windows1252[b-0x80], err
	}
	return rune(b), err
}

// text is a UTF-8 reader that tracks its line and column.
type text struct {
	r            *bufio.Reader
	line, column int // of the next character, from 1
	afterReturn  bool
}

func newText(r *bufio.Reader) *text { return &text{r: r, line: 1, column: 1} }

func (t *text) read() (byte, error) {
	b, err := t.r.ReadByte()
	if err != nil {
		return 0, err
	}
	switch {
	case b == '\n' && t.afterReturn: // \r\n is one line ending
	case b == '\n', b == '\r':
		t.line++
		t.column = 1
	case utf8.RuneStart(b):
		t.column++
	}
	t.afterReturn = b == '\r'
	return b, nil
}

// until consumes the buffered bytes up to the first one that is marked in stops, which must include
// both line endings. The result is valid until the next call. It is faster than repeated calls to
// read.
func (t *text) until(stops *[256]bool) []byte {
	buffered, _ := t.r.Peek(t.r.Buffered()) // cannot fail
	n := 0
	for n < len(buffered) && !stops[buffered[n]] {
		n++
	}
	if n > 0 {
		t.column += utf8.RuneCount(buffered[:n])
		t.afterReturn = false
		_, _ = t.r.Discard(n) // cannot fail
	}
	return buffered[:n]
}

// stopsAt returns the stops for until: the given bytes and the line endings.
func stopsAt(bytes string) (stops [256]bool) {
	for _, b := range []byte(bytes + "\r\n") {
		stops[b] = true
	}
	return stops
}

func (t *text) peek() (byte, error) {
	b, err := t.r.Peek(1)
	if err != nil {
		return 0, err
	}
	return b[0], nil
}

// newlines converts the line endings \r\n and \r to \n.
type newlines struct {
	r           io.Reader
	afterReturn bool
}

func (l *newlines) Read(p []byte) (int, error) {
	for {
		n, err := l.r.Read(p)
		if !l.afterReturn && bytes.IndexByte(p[:n], '\r') < 0 {
			return n, err
		}
		kept := 0
		for _, b := range p[:n] {
			after := l.afterReturn
			l.afterReturn = b == '\r'
			if b == '\n' && after {
				continue
			}
			if b == '\r' {
				b = '\n'
			}
			p[kept] = b
			kept++
		}
		if kept > 0 || err != nil || n == 0 {
			return kept, err
		}
	}
}
