package resp

import (
	"slices"
	"strconv"
	"strings"
)

// Writer buffers replies. Unless V3 is set, it encodes RESP3 types as their RESP2 equivalents.
type Writer struct {
	Out []byte
	V3  bool
	// Memory is asked before Out grows to a size. It may be nil.
	Memory interface{ ReserveReply(size int) bool }
	// Full is set when a value has been dropped: by Bulk if Out would exceed MaxBytes, or by Grow,
	// which Bulk and Double call, if Memory refused.
	Full bool
}

// MaxBytes bounds what a Writer collects.
const MaxBytes = 64 << 20

func (w *Writer) line(kind byte, text string) {
	w.Out = append(append(append(w.Out, kind), text...), '\r', '\n')
}

func (w *Writer) count(kind byte, n int64) {
	w.Out = append(strconv.AppendInt(append(w.Out, kind), n, 10), '\r', '\n')
}

// Status writes a simple string, such as OK.
func (w *Writer) Status(text string) { w.line('+', text) }

// Error writes an error reply. text must begin with an upper-case error code, which clients match.
func (w *Writer) Error(text string) {
	w.line('-', strings.Map(func(c rune) rune {
		if c == '\r' || c == '\n' {
			return ' '
		}
		return c
	}, text))
}

// Int writes an integer.
func (w *Writer) Int(n int64) { w.count(':', n) }

// Grow makes room for n more bytes, or sets Full and returns false.
func (w *Writer) Grow(n int) bool {
	size := len(w.Out) + n
	if size <= cap(w.Out) {
		return true
	}
	grown := max(size, cap(w.Out)+cap(w.Out)/4)
	if w.Memory != nil && !w.Memory.ReserveReply(grown) {
		w.Full = true
		return false
	}
	w.Out = slices.Grow(w.Out, n)
	return true
}

// BulkFraming is an upper bound of what Bulk adds to a string of less than a gigabyte.
const BulkFraming = 14

// Bulk writes a bulk string, or sets Full if it does not fit.
func (w *Writer) Bulk(b []byte) {
	if w.Full || len(w.Out)+len(b) > MaxBytes {
		w.Full = true
		return
	}
	if !w.Grow(len(b) + BulkFraming) {
		return
	}
	w.count('$', int64(len(b)))
	w.Out = append(append(w.Out, b...), '\r', '\n')
}

// Text writes s as a bulk string, without checking the size limits.
func (w *Writer) Text(s string) {
	w.count('$', int64(len(s)))
	w.Out = append(append(w.Out, s...), '\r', '\n')
}

// Double writes the text of a floating-point number, which is a bulk string in RESP2.
func (w *Writer) Double(text []byte) {
	switch {
	case !w.V3:
		w.Bulk(text)
	case w.Grow(len(text) + BulkFraming):
		w.Out = append(append(append(w.Out, ','), text...), '\r', '\n')
	}
}

// Null writes a null value.
func (w *Writer) Null() {
	if w.V3 {
		w.Out = append(w.Out, "_\r\n"...)
		return
	}
	w.Out = append(w.Out, "$-1\r\n"...)
}

// NullArray writes a null array.
func (w *Writer) NullArray() {
	if w.V3 {
		w.Null()
		return
	}
	w.Out = append(w.Out, "*-1\r\n"...)
}

// Array begins an array of n elements.
func (w *Writer) Array(n int) { w.count('*', int64(n)) }

// Map begins a map of n pairs.
func (w *Writer) Map(n int) {
	if w.V3 {
		w.count('%', int64(n))
		return
	}
	w.Array(2 * n)
}

// Set begins a set of n elements.
func (w *Writer) Set(n int) {
	if w.V3 {
		w.count('~', int64(n))
		return
	}
	w.Array(n)
}

// Bool writes a boolean, which is 0 or 1 in RESP2.
func (w *Writer) Bool(is bool) {
	switch {
	case w.V3 && is:
		w.Out = append(w.Out, "#t\r\n"...)
	case w.V3:
		w.Out = append(w.Out, "#f\r\n"...)
	case is:
		w.Int(1)
	default:
		w.Int(0)
	}
}
