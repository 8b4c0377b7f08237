package tcp

import (
	"errors"
	"io"
	"net"
	"os"
	"sync"
	"time"
)

// Conn is one connection. It is used by one goroutine at a time.
type Conn struct {
	net.Conn
	ID int64 // no other has it

	server        *Server
	session       Session
	outbox        *outbox   // has the connection beneath TLS
	writer        io.Writer // the outbox, or TLS on top of it
	loop          *loop     // that waits for it while it is idle; nil: a goroutine does
	isNonBlocking bool      // Read and Write do not wait, but return ErrIdle
	held          int64     // of the memory for answers
	hasDeadline   bool      // the client has begun what must not take long
	hasNewCommand bool      // a whole command has arrived since
}

const (
	// CommandTime is for a command to arrive that has begun, and for a password.
	CommandTime = time.Minute
	// AnswerTime is how long queued replies wait for a client that makes no progress.
	AnswerTime = time.Minute
	// KeptBytes of answers keep their memory when they are sent.
	KeptBytes = 64 << 10
)

// Arrived notes that a whole command has.
func (c *Conn) Arrived() { c.hasNewCommand = true }

// Await sets how long the next bytes may take: those of a command that isPartial there, and all of a
// client that is not in yet, have a time; others may come when they like. It returns io.EOF when
// the server takes no more commands, and ErrIdle when Serve is to return.
func (c *Conn) Await(isPartial, isAuthenticated bool) error {
	switch {
	case isPartial && c.hasNewCommand && isAuthenticated,
		!c.hasDeadline && (isPartial || !isAuthenticated):
		c.hasDeadline, c.hasNewCommand = true, false
		_ = c.SetReadDeadline(time.Now().Add(CommandTime))
	case c.hasDeadline && !isPartial && isAuthenticated:
		c.hasDeadline = false
		_ = c.SetReadDeadline(time.Time{})
	}
	switch {
	case c.server.isClosing.Load():
		return io.EOF
	case c.loop != nil && !isPartial && isAuthenticated &&
		!c.outbox.isSending(): // the loop bypasses the outbox
		return ErrIdle
	}
	return nil
}

// AllowQueue sets whether Send may queue more than 64 KiB of replies. A client that has not
// authenticated must not use up the memory that all connections share.
func (c *Conn) AllowQueue(isAllowed bool) { c.outbox.isMinimal = !isAllowed }

// IsLate reports whether an error says that a command took too long to arrive.
func (c *Conn) IsLate(err error) bool {
	return errors.Is(err, os.ErrDeadlineExceeded) && !c.server.isClosing.Load()
}

// TakeMemory takes some of what all connections share for commands, or gives it back. It is the
// Room of a Buffer.
func (c *Conn) TakeMemory(change int) bool {
	if change < 0 {
		c.server.commandMemory.Release(int64(-change))
		return true
	}
	return c.server.commandMemory.TryAcquire(int64(change))
}

// TakeAnswer counts the memory of a large answer, until it is sent, to what all connections share.
// It reports whether there was enough.
func (c *Conn) TakeAnswer(out []byte) bool { return c.TakeFor(cap(out)) }

// TakeFor is TakeAnswer of one that will have so many bytes.
func (c *Conn) TakeFor(size int) bool {
	extra := int64(max(size-KeptBytes, 0)) - c.held
	if extra <= 0 {
		return true
	}
	if !c.server.replyMemory.TryAcquire(extra) {
		return false
	}
	c.held += extra
	return true
}

// Send sends answers, and returns the memory for more: with what is left if the error is ErrIdle.
func (c *Conn) Send(out []byte) ([]byte, error) {
	if len(out) == 0 {
		return out, nil
	}
	w := c.writer
	if c.isNonBlocking {
		w = c.Conn
	}
	n, err := w.Write(out)
	if err == ErrIdle {
		return out[:copy(out, out[n:])], err
	}
	if out = out[:0]; cap(out) > KeptBytes {
		out = nil
	}
	c.server.replyMemory.Release(c.held)
	c.held = 0
	return out, err
}

// endReading has whoever waits for a command end.
func (c *Conn) endReading() {
	if c.loop != nil {
		c.loop.endReading(c)
		return
	}
	_ = c.SetReadDeadline(time.Unix(1, 0))
}

func (c *Conn) release() {
	c.server.replyMemory.Release(c.held)
	var discarding sync.WaitGroup
	if c.outbox.isSending() {
		// The client may not read the last replies before it has sent the rest of its pipeline.
		_ = c.SetReadDeadline(time.Time{})
		discarding.Go(func() { _, _ = io.Copy(io.Discard, c.outbox.Conn) })
		c.outbox.wait()
	}
	_ = c.Conn.Close()
	c.outbox.wait() // TLS may have queued its closing alert
	discarding.Wait()
	if c.loop != nil {
		c.loop.forget(c)
	}
}
