package tcp

import (
	"bytes"
	"io"

	"kvd/cmd/kvd/internal/frontend/memory"
	"kvd/lsm/budget"
)

// Buffer is the input buffer of a connection. Each connection has an allowance, the free bytes
// (Conn.FreeBytes), which it may use without a reservation in the node's memory budget. For a
// larger command, the buffer reserves at once the whole size that the client has announced.
// Otherwise several commands that have arrived in part could each hold some memory and wait for the
// rest. The buffer itself grows only with the bytes received.
//
// A parser uses it as follows:
//
//  1. It advances At through the command at From, and calls Expect with each size that it learns.
//  2. If Expect returns false or the input ends, it stops until Fill has reserved memory or read
//     more bytes. It then checks Refusal, and continues at At.
//  3. At the end of the command, it sets From to At. The next Trim or Fill releases the memory.
type Buffer struct {
	Buf  []byte
	From int // start of the command that is being parsed
	At   int // how far parsing has advanced

	// IsAuthenticated allows the buffer to reserve memory.
	IsAuthenticated bool
	// Refusal is set by Fill if there is no memory for the incomplete command. The parser must then
	// call Refuse, and discard that command as it arrives.
	Refusal error

	r       io.Reader
	conn    *Conn     // nil if there is no memory limit
	free    int       // the bytes that need no reservation
	wanted  inputSize // see Expect
	granted inputSize // what the free bytes and the reservation cover together

	received     int64 // see Received
	starvedAt    int64 // see StarvedAt
	lastRead     int   // in bytes
	bulkCommands int   // see BulkCommands
}

// inputSize is the size of a buffer, and the number of arguments that are parsed from it.
type inputSize struct{ bytes, args int }

const (
	// SmallBytes is the initial size of a buffer.
	SmallBytes = 2 << 10
	// bytesPerFreeArg determines how many arguments a command can have without a reservation.
	bytesPerFreeArg = 64
	// argBytes is the memory for an argument in the parser, and for its key in a transaction.
	argBytes = 192
)

// NewBuffer returns a Buffer that reads from r. It has no memory limit unless r is a *Conn.
func NewBuffer(r io.Reader) Buffer {
	b := Buffer{r: r, Buf: make([]byte, 0, SmallBytes), free: maxFreeBytes}
	if c, ok := r.(*Conn); ok {
		b.r = input{c}
		b.conn = c
		b.free = c.FreeBytes
	}
	b.granted = b.freeSize()
	return b
}

// FreeArgs returns how many arguments a command can have without a reservation.
func (b *Buffer) FreeArgs() int { return b.free / bytesPerFreeArg }

func (b *Buffer) freeSize() inputSize { return inputSize{b.free, b.FreeArgs()} }

// Pending reports whether a part of a command has arrived.
func (b *Buffer) Pending() bool { return b.From < len(b.Buf) }

// IsFull reports whether the last read filled the buffer, so that more input may be waiting. It is
// always false once the buffer is as large as its allowance of free bytes.
func (b *Buffer) IsFull() bool { return len(b.Buf) == cap(b.Buf) && cap(b.Buf) < b.free }

// Expect announces that the command at From has at least the given numbers of bytes and arguments.
// If it returns false, the parser must not continue before Fill has reserved the memory.
func (b *Buffer) Expect(bytes, args int) bool {
	if bytes <= b.granted.bytes && args <= b.granted.args {
		return true
	}
	b.wanted = inputSize{bytes, args}
	return false
}

// Refuse returns and clears Refusal.
func (b *Buffer) Refuse() error {
	err := b.Refusal
	b.Refusal = nil
	return err
}

// Fill reads more bytes or reserves memory, and may wait for either; it never waits for memory if
// the buffer is empty or IsFull is true. It invalidates all slices of Buf.
func (b *Buffer) Fill() error {
	b.starvedAt = b.Parsed()
	b.Trim()
	held := len(b.Buf) - b.From
	wanted := b.wanted
	b.wanted = inputSize{}
	if held == b.granted.bytes && wanted.bytes <= held { // a line, whose length is not announced
		wanted.bytes = 2 * held
	}

	// If the command has outgrown its memory, this call only reserves more, and the next one reads.
	if held == b.granted.bytes || wanted.args > b.granted.args {
		b.resize(cap(b.Buf))
		b.Refusal = b.reserve(wanted)
		return nil
	}

	// Double the buffer if the command takes more than half of it, or if the last read filled it.
	// Beyond the free bytes, grow it eightfold, because each replaced buffer becomes garbage.
	size := cap(b.Buf)
	if held > size/2 || len(b.Buf) == size {
		size = min(2*size, b.granted.bytes)
		if size > b.free {
			size = min(4*size, b.granted.bytes)
		}
	}

	b.resize(size)
	return b.read()
}

// read appends input to a buffer that is not full.
func (b *Buffer) read() error {
	n, err := b.r.Read(b.Buf[len(b.Buf):cap(b.Buf)])
	b.Buf = b.Buf[:len(b.Buf)+n]
	b.received += int64(n)
	b.lastRead = n
	if n > 0 {
		return nil
	}
	return err
}

// reserve extends the reservation. The headroom lets a command of many arguments grow in few steps.
func (b *Buffer) reserve(wanted inputSize) error {
	next := inputSize{b.granted.bytes, max(wanted.args, b.granted.args)}
	if wanted.bytes > next.bytes {
		next.bytes = max(wanted.bytes+SmallBytes, next.bytes+next.bytes/4)
	}
	if c := b.conn; c != nil && c.Account != nil {
		if !b.IsAuthenticated {
			return budget.ErrExhausted
		}
		held := b.cost(b.granted)
		if err := c.Account.Extend(c.Context, held, b.cost(next)-held); err != nil {
			return err
		}
	}
	b.granted = next
	return nil
}

// cost returns the memory to reserve for input of a size, including the copies of a value on its
// way to the engine. A cluster writes only a part of a large command at a time, and keeps one copy
// of the rest.
func (b *Buffer) cost(s inputSize) int64 {
	bytes := s.bytes - b.free
	copies := memory.WriteCopies * bytes
	if part := min(bytes, b.conn.server.o.MaxReplicatedBytes); part > 0 {
		copies = (memory.WriteCopies+memory.ReplicationCopies)*part + bytes - part
	}
	return int64(bytes + copies + argBytes*(s.args-b.FreeArgs()))
}

// Trim releases the memory of the commands that have been executed or refused. It invalidates all
// slices of Buf.
func (b *Buffer) Trim() {
	// The reservation is still needed if the buffer begins with an incomplete command.
	if (b.From == 0 && b.Pending()) || b.granted == b.freeSize() {
		return
	}
	previous := b.granted
	b.bulkCommands = 0
	b.granted = b.freeSize()
	b.granted.bytes = max(b.free, len(b.Buf)-b.From)
	b.resize(min(cap(b.Buf), b.granted.bytes))
	if b.conn != nil {
		b.conn.Account.Release(b.cost(previous) - b.cost(b.granted))
	}
}

// Shrink returns to the initial size. No command may be pending.
func (b *Buffer) Shrink() {
	b.Trim()
	b.resize(SmallBytes)
}

// resize moves the bytes that begin at From to the front of a buffer of the given size.
func (b *Buffer) resize(size int) {
	held := b.Buf[b.From:]
	switch {
	case size != cap(b.Buf):
		b.Buf = append(make([]byte, 0, size), held...)
	case b.From > 0:
		b.Buf = b.Buf[:copy(b.Buf, held)]
	}
	b.At -= b.From
	b.From = 0
}

// SkipLine discards the input through the next newline. If none has arrived yet, it discards all
// buffered input and returns false.
func (b *Buffer) SkipLine() bool {
	_, rest, isEnded := bytes.Cut(b.Buf[b.From:], []byte("\n"))
	b.From = len(b.Buf) - len(rest)
	b.At = b.From
	return isEnded
}

// MaxWords returns an upper bound of the number of words in a line, which is close for a long line.
func MaxWords(line []byte) int {
	if words := len(line)/2 + 1; words <= minFreeBytes/bytesPerFreeArg {
		return words
	}
	words := 1
	for _, c := range line {
		if c <= ' ' {
			words++
		}
	}
	return words
}

// IsHTTP reports whether line is an HTTP request line or a Host header. Such input most likely
// comes from a browser that a web page has directed to this port.
func IsHTTP(line []byte) bool {
	const host, versionAt = "host:", len(" HTTP/1.1") // versionAt counts from the end of the line
	isFirst := len(line) > versionAt &&
		bytes.HasPrefix(line[len(line)-versionAt:], []byte(" HTTP/"))
	return isFirst || (len(line) >= len(host) && bytes.EqualFold(line[:len(host)], []byte(host)))
}
