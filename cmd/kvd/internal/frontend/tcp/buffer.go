package tcp

import (
	"bytes"
	"errors"
	"io"
)

// Buffer is the input buffer of a connection. It grows with the bytes received, never with a length
// that the client announces.
type Buffer struct {
	// Reserve reserves memory before the buffer grows beyond LargeBytes, and releases it (with a
	// negative change) when the buffer shrinks. It may be nil.
	Reserve func(change int) bool

	Buf  []byte
	From int // start of the command that is being parsed
	At   int // how far parsing has advanced

	r io.Reader
}

const (
	// SmallBytes is the initial size of a buffer.
	SmallBytes = 2 << 10
	// LargeBytes is the size above which a buffer counts against the shared memory limit.
	LargeBytes = 64 << 10
)

// ErrNoMemory means that Buffer.Reserve has refused to let the buffer grow.
var ErrNoMemory = errors.New("not enough memory to buffer the command")

// NewBuffer returns a Buffer that reads from r.
func NewBuffer(r io.Reader) Buffer { return Buffer{r: r, Buf: make([]byte, 0, SmallBytes)} }

// Pending reports whether a part of a command has arrived.
func (b *Buffer) Pending() bool { return b.From < len(b.Buf) }

// IsFull reports whether the last read filled the buffer, so that more input may be waiting. It is
// always false for a buffer of LargeBytes or more.
func (b *Buffer) IsFull() bool { return len(b.Buf) == cap(b.Buf) && cap(b.Buf) < LargeBytes }

// Fill reads more bytes, waiting if necessary. It invalidates all slices of Buf.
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
	if change != 0 && b.Reserve != nil && !b.Reserve(change) {
		return ErrNoMemory
	}
	b.Buf = append(make([]byte, 0, size), held...)
	b.At, b.From = b.At-b.From, 0
	return nil
}

// Release frees the buffer and its reservation. The Buffer must not be used afterwards.
func (b *Buffer) Release() {
	if b.Reserve != nil && cap(b.Buf) > LargeBytes {
		b.Reserve(LargeBytes - cap(b.Buf))
	}
	b.Buf = nil
}

// IsHTTP reports whether line is an HTTP request line or a Host header. Such input most likely
// comes from a browser that a web page has directed to this port.
func IsHTTP(line []byte) bool {
	const host, versionAt = "host:", len(" HTTP/1.1")
	isFirst := len(line) > versionAt &&
		bytes.HasPrefix(line[len(line)-versionAt:], []byte(" HTTP/"))
	return isFirst || len(line) >= len(host) && bytes.EqualFold(line[:len(host)], []byte(host))
}
