// Package resp implements the server side of the Redis protocols RESP2 and RESP3. It parses
// commands and encodes replies, but does not interpret them.
//
// A [Reader] returns commands from its input buffer without copying them. See [tcp.Buffer] for
// its memory.
package resp

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"math"
	"strconv"

	"kvd/cmd/kvd/internal/frontend/tcp"
	"kvd/lsm/budget"
)

// Limits bound one command.
type Limits struct {
	Args     int // number of arguments, including the name
	ArgBytes int // size of one argument
	Bytes    int // size of the encoded command
}

// ErrMore means that the next command is incomplete.
var ErrMore = errors.New("incomplete command")

// errHTTP means that the client sent HTTP. It is most likely a browser that a web page has directed
// to this port.
var errHTTP = errors.New("the client sent an HTTP request")

// ProtocolError reports malformed input. Nothing after it can be parsed.
type ProtocolError struct{ reason string }

func (e *ProtocolError) Error() string { return "Protocol error: " + e.reason }

// LimitError refuses a well-formed command that exceeds the Limits or the available memory. The
// Reader discards the rest of that command as it arrives, and continues with the next one.
type LimitError struct {
	Reason      string
	Name        string // of the command, as far as it is known
	IsTemporary bool   // memory is short at the moment, and the command may be repeated
}

func (e *LimitError) Error() string { return e.Reason }

// Reader parses commands. Next returns the buffered commands, and Fill reads more input. A command
// is an array of bulk strings, or an inline command: one line of words. An array may arrive in
// pieces, so the Reader keeps its position within it between calls. In the embedded Buffer, the
// current command begins at Buf[From], and has been parsed up to Buf[At].
type Reader struct {
	tcp.Buffer
	Limits Limits   // may be changed between two commands
	args   []span   // the arguments of the current array so far
	left   int      // remaining arguments of the current array
	bulk   int      // length of the next argument, or -1 if not known yet
	out    [][]byte // backing memory for the results of Next

	isRefused bool // the remaining arguments are discarded
	skipsLine bool // the rest of an inline command is discarded
	skip      int  // remaining bytes of a discarded argument
	// shortage is the error of the discarded command, if it has lacked memory. It is returned at
	// the end of that command, so that the input which the client has sent behind it can be told
	// from a retry.
	shortage *LimitError
}

type span struct{ from, to int } // relative to where the command begins

const (
	lineBytes = 64 << 10 // maximum length of an inline command

	// Like Redis, the Reader treats larger lengths as protocol errors.
	maxArrayLength = math.MaxInt32
	maxBulkLength  = 512 << 20
)

// NewReader reads from r.
func NewReader(r io.Reader) *Reader {
	return &Reader{Buffer: tcp.NewBuffer(r), bulk: -1}
}

// Fill reads more bytes, waiting if necessary. It invalidates the results of Next.
func (r *Reader) Fill() error {
	r.Trim()
	r.IsAuthenticated = r.Limits != BeforeAuth
	return r.Buffer.Fill()
}

// Trim releases the memory of the commands that Next has returned.
func (r *Reader) Trim() {
	clear(r.out)
	r.out = r.out[:0]
	if cap(r.out) > r.FreeArgs() {
		r.out = nil
	}
	if len(r.args) == 0 && cap(r.args) > r.FreeArgs() {
		r.args = nil
	}
	r.Buffer.Trim()
}

// Shrink drops the buffers that have grown. No command may be pending.
func (r *Reader) Shrink() {
	r.out = tcp.KeepSmall(r.out)
	r.args = tcp.KeepSmall(r.args)
	r.Buffer.Shrink()
}

// HasManyArgs reports whether the commands that Next has returned should be executed, and Trim
// called, before more are parsed.
func (r *Reader) HasManyArgs() bool { return len(r.out) > r.MaxArgs() }

// Pending reports whether a command has arrived in part.
func (r *Reader) Pending() bool { return r.isRefused || r.Buffer.Pending() }

// Next returns the name and arguments of the next command, which are valid until Fill. The result
// is empty for an empty line. If the command is incomplete, Next returns ErrMore.
func (r *Reader) Next() ([][]byte, error) {
	if r.Refusal != nil { // Fill has found no memory for the incomplete command
		r.skipsLine = r.Buf[r.From] != '*'
		err := r.Refuse()
		limit := &LimitError{Reason: err.Error(), IsTemporary: !errors.Is(err, budget.ErrTooLarge)}
		if err := r.drop(limit); !limit.IsTemporary || !r.isRefused {
			return nil, err
		}
		r.shortage = limit
	}

	if r.isRefused {
		if err := r.discard(); err != nil {
			return nil, err
		}
	}
	if limit := r.shortage; limit != nil {
		r.shortage = nil
		return nil, limit
	}

	if r.From == r.At { // a new command begins
		if r.From == len(r.Buf) {
			return nil, ErrMore
		}
		if r.Buf[r.From] != '*' {
			return r.line()
		}

		n, err := r.number("multibulk length", r.Limits.Args, maxArrayLength, "multibulk")
		if err != nil {
			return nil, err
		}

		r.args = r.args[:0]
		r.left = n
		r.bulk = -1
		if n > r.Limits.Args {
			return nil, r.refuse("the command has %d arguments; the limit is %d", n, r.Limits.Args)
		}
	}

	for r.left > 0 {
		if err := r.argument(); err != nil {
			return nil, err
		}
	}
	return r.take(), nil
}

// argument reads the next argument of an array.
func (r *Reader) argument() error {
	if err := r.bulkLength(); err != nil {
		return err
	}
	if r.bulk > r.Limits.ArgBytes {
		return r.refuse("an argument has %d bytes; the limit is %d", r.bulk, r.Limits.ArgBytes)
	}
	if r.At-r.From+r.bulk > r.Limits.Bytes {
		return r.refuse("the command is larger than the limit of %d bytes", r.Limits.Bytes)
	}

	// Expect returns false if Fill must first reserve memory for the command. The memory for all
	// arguments is requested only after the first, so that a refusal can name the command. The 2
	// bytes are the CRLF after the argument.
	args := len(r.args) + r.left
	if len(r.args) == 0 {
		args = 1
	}
	if !r.Expect(r.At-r.From+r.bulk+2, args) || len(r.Buf)-r.At < r.bulk+2 {
		return ErrMore
	}

	r.args = append(r.args, span{r.At - r.From, r.At - r.From + r.bulk})
	r.At += r.bulk + 2
	r.left--
	r.bulk = -1
	return nil
}

// bulkLength reads the length of the next argument, unless it is known already.
func (r *Reader) bulkLength() (err error) {
	if r.bulk >= 0 {
		return nil
	}
	if r.At == len(r.Buf) {
		return ErrMore
	}
	if c := r.Buf[r.At]; c != '$' {
		return &ProtocolError{"expected '$', got '" + printable(c) + "'"}
	}

	n, err := r.number("bulk length", r.Limits.ArgBytes, maxBulkLength, "bulk")
	if err != nil {
		return err
	}
	if n < 0 {
		return &ProtocolError{"invalid bulk length"}
	}
	r.bulk = n
	return nil
}

func (r *Reader) refuse(format string, args ...any) error {
	return r.drop(&LimitError{Reason: fmt.Sprintf(format, args...)})
}

// drop refuses the current command, whose rest Next then discards as it arrives. A client that has
// not authenticated gets a ProtocolError instead, which disconnects it.
func (r *Reader) drop(reason *LimitError) error {
	if r.Limits == BeforeAuth {
		return &ProtocolError{reason.Reason}
	}
	const maxName = 32
	name := r.Buf[r.From:]
	if r.skipsLine {
		name, _, _ = bytes.Cut(bytes.TrimLeft(name, spaceBytes), []byte(" "))
	} else if len(r.args) > 0 {
		name = name[r.args[0].from:r.args[0].to]
	}
	reason.Name = string(name[:min(len(name), maxName)])
	r.isRefused = true
	r.args = r.args[:0]
	r.From = r.At
	return reason
}

// discard consumes the rest of a refused command without keeping any of it.
func (r *Reader) discard() error {
	if r.skipsLine {
		if !r.SkipLine() {
			return ErrMore
		}
		r.skipsLine = false
	}

	for {
		n := min(r.skip, len(r.Buf)-r.At)
		r.skip -= n
		r.At += n
		r.From = r.At
		switch {
		case r.skip > 0:
			return ErrMore
		case r.left == 0:
			r.isRefused = false
			return nil
		}

		if err := r.bulkLength(); err != nil {
			return err
		}

		r.skip = r.bulk + 2
		r.left--
		r.bulk = -1
	}
}

// number reads the number after the type byte, up to the end of the line. A number above maxValid
// is a protocol error, and so is one above limit before authentication. The two string parameters
// are the long and the short name of the number in error messages.
func (r *Reader) number(what string, limit, maxValid int, short string) (int, error) {
	const digits = 32
	line := r.Buf[r.At:]
	if n, size := shortNumber(line); size > 0 && n <= min(limit, maxValid) {
		r.At += size
		return n, nil
	}

	end := bytes.IndexByte(line, '\r')
	if (end < 0 && len(line) > digits) || end > digits {
		return 0, &ProtocolError{"too big " + short + " count string"}
	}
	if end < 0 || end+1 == len(line) {
		return 0, ErrMore
	}

	n, err := strconv.Atoi(string(line[1:end]))
	if n > limit && r.Limits == BeforeAuth {
		return 0, &ProtocolError{"unauthenticated " + what}
	}
	if err != nil || n > maxValid {
		return 0, &ProtocolError{"invalid " + what}
	}
	r.At += end + 2
	return n, nil
}

// shortNumber is the fast path of number, for a complete line with one to six digits after its
// type. It returns the size of that line, or 0 for any other input.
func shortNumber(line []byte) (n, size int) {
	const maxDigits = 6
	end := 1
	for end < len(line) && end <= maxDigits && '0' <= line[end] && line[end] <= '9' {
		n = 10*n + int(line[end]-'0')
		end++
	}
	if end == 1 || end+2 > len(line) || line[end] != '\r' {
		return 0, 0
	}
	return n, end + 2
}

// BeforeAuth are the limits for clients that have not authenticated.
var BeforeAuth = Limits{Args: 10, ArgBytes: 16 << 10, Bytes: 64 << 10}

// take consumes and returns the command that ends at r.At.
func (r *Reader) take() [][]byte {
	first := len(r.out)
	for _, a := range r.args {
		r.out = append(r.out, r.Buf[r.From+a.from:r.From+a.to:r.From+a.to])
	}
	r.args = r.args[:0]
	r.From = r.At
	return r.out[first:len(r.out):len(r.out)]
}

// line parses an inline command.
func (r *Reader) line() ([][]byte, error) {
	line := r.Buf[r.From:]
	end := bytes.IndexByte(line, '\n')
	if end < 0 && len(line) > min(lineBytes, r.Limits.Bytes) {
		return nil, &ProtocolError{"too big inline request"}
	}
	if end < 0 || !r.Expect(end, tcp.MaxWords(line[:end])) {
		return nil, ErrMore
	}

	line = bytes.TrimSuffix(line[:end], []byte("\r"))
	if tcp.IsHTTP(line) {
		return nil, errHTTP
	}

	words, err := SplitWords(line)
	if err != nil {
		return nil, &ProtocolError{"unbalanced quotes in request"}
	}

	r.From += end + 1
	r.At = r.From
	first := len(r.out)
	r.out = append(r.out, words...)
	return r.out[first:len(r.out):len(r.out)], nil
}

func printable(c byte) string {
	if c < ' ' || c > '~' {
		return "?"
	}
	return string(rune(c))
}
