package tcp

import (
	"bytes"
	"errors"
	"io"
)

// Buffer has what has arrived. Its memory grows with that, never with what a client says is to
// come.
type Buffer struct {
	// Room is asked before the buffer grows beyond LargeBytes, and told when it is small again. It
	// may be nil.
	Room func(change int) bool

	Buf  []byte
	From int // where the command begins that is looked for
	At   int // up to where that was looked at

	r io.Reader
}

const (
	// SmallBytes is the size of a buffer of which little is asked.
	SmallBytes = 2 << 10
	// LargeBytes is up to where nobody counts.
	LargeBytes = 64 << 10
)

// ErrNoRoom says that Room has refused.
var ErrNoRoom = errors.New("not enough memory to buffer the command")

// NewBuffer makes one that is filled from r.
func NewBuffer(r io.Reader) Buffer { return Buffer{r: r, Buf: make([]byte, 0, SmallBytes)} }

// Pending reports whether a part of a command has arrived.
func (b *Buffer) Pending() bool { return b.From < len(b.Buf) }

// IsFull reports whether more may have arrived than there was room for. A large buffer never is.
func (b *Buffer) IsFull() bool { return len(b.Buf) == cap(b.Buf) && cap(b.Buf) < LargeBytes }

// Fill waits for more bytes. Slices of Buf are not valid any more.
func (b *Buffer) Fill() error {
	if err := b.reserve(); err != nil {
		return err
	}
	n, err := b.r.Read(b.Buf[len(b.Buf):cap(b.Buf)])
	b.Buf = b.Buf[:len(b.Buf)+n]
	if n > 0 {
		return nil
	}
	return err
}

func (b *Buffer) reserve() error {
	held := b.Buf[b.From:]
	size := cap(b.Buf)
	switch {
	case len(held) == 0 && size > LargeBytes:
		size = SmallBytes
	case len(held) > size/2:
		size *= 2
	}
	if size == cap(b.Buf) {
		b.Buf = b.Buf[:copy(b.Buf[:size], held)]
		b.At, b.From = b.At-b.From, 0
		return nil
	}
	change := max(size, LargeBytes) - max(cap(b.Buf), LargeBytes)
	if change != 0 && b.Room != nil && !b.Room(change) {
		return ErrNoRoom
	}
	b.Buf = append(make([]byte, 0, size), held...)
	b.At, b.From = b.At-b.From, 0
	return nil
}

// Release gives back all memory. Nothing can be read after it.
func (b *Buffer) Release() {
	if b.Room != nil && cap(b.Buf) > LargeBytes {
		b.Room(LargeBytes - cap(b.Buf))
	}
	b.Buf = nil
}

// IsHTTP reports whether a line is the first one of a request of HTTP, or one of its headers that
// all have: a browser, most likely, that a web page has sent here.
func IsHTTP(line []byte) bool {
	const host, versionAt = "host:", len(" HTTP/1.1")
	isFirst := len(line) > versionAt &&
		bytes.HasPrefix(line[len(line)-versionAt:], []byte(" HTTP/"))
	return isFirst || len(line) >= len(host) && bytes.EqualFold(line[:len(host)], []byte(host))
}
