package formats

import (
	"bufio"
	"bytes"
	"compress/gzip"
	"errors"
	"fmt"
	"io"
	"strings"
	"unicode/utf8"

	"golang.org/x/text/encoding"
	"golang.org/x/text/encoding/charmap"
	"golang.org/x/text/encoding/unicode"
	"golang.org/x/text/transform"
)

// windowBytes is the length of the prefix from which a file's format is detected.
const windowBytes = 64 << 10

const (
	byteOrderMark = "\ufeff" // Windows tools put it before UTF-8
	replacement   = "\ufffd"

	notText = "invalid text encoding; specify --encoding (such as windows-1252) or save the file " +
		"as UTF-8"
)

// Encodings maps each value of --encoding to its encoding. A byte order mark is decoded like any
// other character, and openText removes it afterwards.
var Encodings = map[string]encoding.Encoding{
	"utf-8":        nil, // needs no conversion
	"utf-16le":     unicode.UTF16(unicode.LittleEndian, unicode.IgnoreBOM),
	"utf-16be":     unicode.UTF16(unicode.BigEndian, unicode.IgnoreBOM),
	"windows-1252": charmap.Windows1252,
}

// openText returns the content of in as UTF-8 without a byte order mark. It decompresses gzip and
// rejects known binary formats. An invalid character becomes a byte that is invalid in UTF-8, so
// that the format's reader can report its position.
func openText(name string, in io.Reader, encoding string) (*bufio.Reader, error) {
	r, err := Decompress(name, in)
	if err != nil {
		return nil, err
	}

	start, _ := startOf(r) // Decompress has read these bytes already, so this cannot fail
	if err := refuseBinary(name, start); err != nil {
		return nil, err
	}

	found := detectEncoding(start)
	if encoding == "" {
		encoding = found
	} else if hasByteOrderMark(start) && encoding != found {
		return nil, &fileError{fmt.Sprintf("%s has the byte order mark of %s, not of %s", name,
			found, encoding), "omit --encoding"}
	}

	if e := Encodings[encoding]; e != nil {
		r = bufio.NewReaderSize(decode(r, e), windowBytes)
	}
	if start, _ := r.Peek(len(byteOrderMark)); string(start) == byteOrderMark {
		_, err = r.Discard(len(byteOrderMark))
	}
	return r, err
}

// Decompress returns the content of in, which may be compressed with gzip.
func Decompress(name string, in io.Reader) (*bufio.Reader, error) {
	r := bufio.NewReaderSize(in, windowBytes)
	start, err := startOf(r)
	if err == nil && bytes.HasPrefix(start, []byte("\x1f\x8b")) {
		var unpacked *gzip.Reader
		if unpacked, err = gzip.NewReader(r); err == nil {
			r = bufio.NewReaderSize(unzipped{unpacked}, windowBytes)
			_, err = startOf(r)
		}
	}
	if err != nil {
		return nil, fmt.Errorf("%s: %w", name, err)
	}
	return r, nil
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

// hasByteOrderMark reports whether a file begins with the byte order mark of its encoding.
func hasByteOrderMark(start []byte) bool {
	return bytes.HasPrefix(start, []byte(byteOrderMark)) ||
		bytes.HasPrefix(start, []byte("\xff\xfe")) || bytes.HasPrefix(start, []byte("\xfe\xff"))
}

// detectEncoding detects UTF-16 by its byte order mark, or by the zero byte of a leading ASCII
// character. Single-byte encodings cannot be detected.
func detectEncoding(start []byte) string {
	switch {
	case len(start) < 2: // too short for UTF-16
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
		case !bytes.HasPrefix(start, []byte(b.sign)): // not this format
		case strings.HasSuffix(lower, ".xlsx"), strings.HasSuffix(lower, ".ods"):
			return &fileError{name + " is a spreadsheet workbook", "save it as CSV UTF-8"}
		default:
			return &fileError{name + " is " + b.form, "try: " + through(b.command, name)}
		}
	}
	if bytes.HasPrefix(start, []byte("REDIS0")) {
		return &fileError{name + " is a Redis RDB dump",
			"pass it as FILE, without options for text formats"}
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

// decode converts r from e to UTF-8. Malformed input becomes the byte 0xff.
func decode(r io.Reader, e encoding.Encoding) io.Reader {
	literal, _ := e.NewEncoder().String(replacement) // empty if e has no such character
	return transform.NewReader(r, strictDecoder{e.NewDecoder(), literal})
}

// strictDecoder wraps a stateless decoder, which would silently replace malformed input with
// U+FFFD. It emits 0xff instead, which is invalid in UTF-8. A U+FFFD in the input is preserved.
type strictDecoder struct {
	*encoding.Decoder
	literal string // U+FFFD in the input's encoding
}

func (d strictDecoder) Transform(dst, src []byte, atEOF bool) (nDst, nSrc int, err error) {
	// Everything after the first U+FFFD is decoded again, so a small window bounds the wasted work.
	dst = dst[:min(len(dst), 256)]
	nDst, nSrc, err = d.Decoder.Transform(dst, src, atEOF)
	i := bytes.Index(dst[:nDst], []byte(replacement))
	if i < 0 {
		return nDst, nSrc, err
	}
	// The decoder stops when dst is full. Decoding up to this character, and then through it,
	// therefore reveals its source bytes.
	_, start, _ := d.Decoder.Transform(dst[:i], src, atEOF)
	nDst, nSrc, _ = d.Decoder.Transform(dst[:i+len(replacement)], src, atEOF)
	if string(src[start:nSrc]) != d.literal {
		dst[i] = 0xff
		nDst = i + 1
	}
	return nDst, nSrc, transform.ErrShortDst // the caller continues after this character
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
