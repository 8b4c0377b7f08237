package cli

import (
	"bytes"
	"fmt"
	"io"
	"os"
	"sync"
	"unicode"
	"unicode/utf8"

	"golang.org/x/term"
)

// terminal is an output stream that a terminal displays. Keys, values and remote errors can hold
// control sequences, which a terminal would execute. It therefore escapes them in the output of
// every command and format. The escapes are those of JSON, so JSON output stays valid.
type terminal struct {
	raw io.Writer

	mu      sync.Mutex
	partial []byte // the start of a character or a line end that the next write may complete
}

// guardTerminal returns a *terminal if stream is a terminal. A pipe or a file gets the exact bytes.
func guardTerminal(stream io.Writer) io.Writer {
	if _, isFile := stream.(*os.File); isFile && IsTerminal(stream) {
		return &terminal{raw: stream}
	}
	return stream
}

func (t *terminal) Write(p []byte) (int, error) {
	t.mu.Lock()
	defer t.mu.Unlock()

	var text []byte
	text, t.partial = escapeControls(append(t.partial, p...))
	if _, err := t.raw.Write(text); err != nil {
		return 0, err
	}
	return len(p), nil
}

// escapeControls escapes invalid UTF-8 and all control characters except tabs and line ends. rest
// is the end of b whose meaning depends on the bytes that follow.
func escapeControls(b []byte) (text, rest []byte) {
	for utf8.FullRune(b) && string(b) != "\r" {
		r, size := utf8.DecodeRune(b)
		isLayout := r == '\t' || r == '\n' || bytes.HasPrefix(b, []byte("\r\n"))
		switch {
		case r == utf8.RuneError && size == 1:
			text = fmt.Appendf(text, `\x%02x`, b[0])
		case !isLayout && (unicode.IsControl(r) || unicode.Is(unicode.Bidi_Control, r)):
			text = fmt.Appendf(text, `\u%04x`, r)
		default:
			text = append(text, b[:size]...)
		}
		b = b[size:]
	}
	return text, b
}

// RawTerminal returns the stream through which a command sends its own control sequences.
func RawTerminal(stream io.Writer) io.Writer {
	if t, ok := stream.(*terminal); ok {
		return t.raw
	}
	return stream
}

// IsTerminal reports whether stream is a terminal.
func IsTerminal(stream any) bool {
	switch stream := stream.(type) {
	case *terminal:
		return true
	case *os.File:
		return term.IsTerminal(int(stream.Fd()))
	}
	return false
}
