package tcp

import (
	"context"
	"crypto/tls"
	"errors"
	"io"
	"net"
	"os"
	"time"

	"kvd/cmd/kvd/internal/abandon"
	"kvd/cmd/kvd/internal/connlimit"
	"kvd/cmd/kvd/internal/frontend/memory"
	"kvd/lsm/budget"
)

// Conn is one connection. It is used by one goroutine at a time. The package comment explains event
// loops, slots and eviction.
//
// The connection has these layers, from the bottom up:
//
//   - The socket.
//   - Client, which detects a client that has given up (package abandon), and can read ahead.
//   - outbox, which queues the replies that the client is not reading yet; see outbox.go.
//   - TLS, if the connection is encrypted.
//
// The field stream is the top layer. The embedded net.Conn is the TLS layer if there is one, and
// otherwise the bare socket.
type Conn struct {
	net.Conn
	ID int64 // unique within the server

	// Account holds all memory that the connection has reserved.
	Account *budget.Account
	// FreeBytes is how much memory the input buffer and the reply buffer may each use without a
	// reservation.
	FreeBytes int
	// Memory is for running commands and their replies. Send releases it.
	Memory *memory.Reservation
	// Context is for requests to the store, which adds its responses to Memory.
	Context context.Context
	// Client wraps the socket beneath the outbox, and tells whether the client has given up.
	Client *abandon.Conn
	// IsHolding is set while the session keeps reserved memory between commands. The connection
	// then stays on its goroutine, where it can be evicted.
	IsHolding bool

	slot          *connlimit.Slot
	isInUse       bool // see Use
	server        *Server
	session       Session
	outbox        *outbox       // wraps the connection beneath TLS
	stream        net.Conn      // the outbox, or TLS on top of it
	loop          *loop         // watches the idle connection; nil if it has its own goroutine
	isNonBlocking bool          // Read and Write return ErrIdle instead of blocking
	replaced      chan struct{} // closed when another connection has taken the slot
	received      progress
	largestRead   int  // in bytes; see idleBytes in idle.go
	hasDeadline   bool // the CommandTimeout read deadline is set
	hasNewCommand bool // a command has been completed since the deadline was set
}

const (
	// CommandTimeout limits the time to send the rest of a command, and the time to authenticate.
	CommandTimeout = time.Minute
	// ReplyTimeout is how long queued replies wait for a client that makes no progress.
	ReplyTimeout = time.Minute
)

// Arrived records that a complete command has been received.
func (c *Conn) Arrived() { c.hasNewCommand = true }

// Offer lets Client send the first of the unsent replies as probes; see abandon.Conn.Offer.
func (c *Conn) Offer(replies []byte) { c.Client.Offer(c.stream, replies) }

// Use marks the connection as in use, because an authenticated client has sent a command. The
// connection is then no longer closed to admit another. Use returns false if it has been closed
// already.
func (c *Conn) Use() bool {
	if !c.isInUse {
		c.isInUse = c.slot.Set(connlimit.InUse)
	}
	return c.isInUse
}

// IsInUse reports whether Use has succeeded.
func (c *Conn) IsInUse() bool { return c.isInUse }

// IsOnLoop reports whether an event loop is running the session, which must then not block.
func (c *Conn) IsOnLoop() bool { return c.isNonBlocking }

// Resume returns a connection to its event loop once the requests that its session has started have
// ended; see Started in session.go. It does not block, and may be called from any goroutine, even
// before TryServe has returned.
func (c *Conn) Resume() { c.loop.enqueue(c) }

// input is a connection whose client can be evicted during a read.
type input struct{ *Conn }

func (c input) Read(p []byte) (int, error) {
	wait := c.Account.AwaitClient()
	n, err := c.stream.Read(p)
	wait.Resume()
	c.received.add(n, c.Account)
	c.largestRead = max(c.largestRead, n)
	if n > 0 {
		// A suspended connection (idle.go) must regain its share of memory before its command is
		// parsed, which may block. An event loop activates the slot before it reads, so it never
		// waits here.
		c.slot.Activate()
	}
	return n, err
}

// readAhead buffers more input when the outbox is full, and reports whether there was any. Some
// clients read no reply before they have sent their whole pipeline, so both sides would otherwise
// wait for each other.
//
// Queued replies get memory only while half of the budget is free, and large requests until three
// quarters are used; see package budget. readAhead uses the quarter in between. Using that memory
// for replies instead would leave none for the commands that produce them.
func (c *Conn) readAhead() bool {
	return c.Client.ReadAhead(func(n int64) bool {
		m := c.server.o.Memory.Metrics() // a failed TryReserve could evict this client
		quarter := m.LimitBytes / 4
		return c.Client.Buffered()+n <= quarter && m.UsedBytes+n <= 3*quarter && m.Waiting == 0 &&
			c.Account.TryReserve(n)
	})
}

// progress counts transferred bytes, so that a client on a slow network is not evicted.
type progress int

func (p *progress) add(n int, account *budget.Account) {
	*p += progress(n)
	if *p >= budget.ProgressBytes {
		*p = 0
		account.NoteProgress()
	}
}

// Await sets the deadline for the next read. A partial command and an unauthenticated client are
// limited by CommandTimeout; an authenticated client may be idle indefinitely between commands.
// Await returns io.EOF if the server is shutting down, and ErrIdle if Serve should return the
// connection to its event loop.
func (c *Conn) Await(isPartial, isAuthenticated bool) error {
	// Each command of an authenticated client gets a new deadline. An unauthenticated client keeps
	// its first one, so that it cannot stay connected by sending commands.
	switch {
	case isPartial && c.hasNewCommand && isAuthenticated,
		!c.hasDeadline && (isPartial || !isAuthenticated):
		c.hasDeadline = true
		c.hasNewCommand = false
		_ = c.SetReadDeadline(time.Now().Add(CommandTimeout))
	case c.hasDeadline && !isPartial && isAuthenticated:
		c.hasDeadline = false
		_ = c.SetReadDeadline(time.Time{})
	}

	// Probes are kept only while further commands are at hand. Otherwise the client may be waiting
	// for those bytes before it sends more.
	c.Client.AwaitInput()
	isPostponed := c.Client.IsPostponed()
	if !isPostponed {
		if err := c.Client.SendOffered(); err != nil {
			return err
		}
	}

	switch {
	case c.server.isClosing.Load():
		return io.EOF
	case isPostponed: // the input is there, and the session still needs its reply buffer
	case c.loop != nil && !isPartial && isAuthenticated && c.mayReturnToLoop():
		return ErrIdle
	case !isPartial && isAuthenticated:
		c.suspend() // may free the buffers until the next command; see idle.go
	}
	return nil
}

// mayReturnToLoop reports whether the connection has nothing that needs its goroutine. Input that
// was read ahead does, because the event loop sees only the socket.
func (c *Conn) mayReturnToLoop() bool {
	return !c.IsHolding && !c.outbox.isSending() && c.Client.Buffered() == 0
}

// AllowQueue sets whether Send may queue more than 4 KiB of replies. A client that has not
// authenticated must not use up the memory that all connections share.
func (c *Conn) AllowQueue(isAllowed bool) { c.outbox.isMinimal = !isAllowed }

// TLS returns the result of the TLS handshake, or nil if the connection is not encrypted.
func (c *Conn) TLS() *tls.ConnectionState {
	if t, ok := c.Conn.(*tls.Conn); ok {
		return new(t.ConnectionState())
	}
	return nil
}

// Pause delays the session, unless the server is closed or needs the connection's descriptor. An
// event loop must not call it.
func (c *Conn) Pause(d time.Duration) {
	select {
	case <-time.After(d):
	case <-c.replaced:
	case <-c.server.Context.Done():
	}
}

// IsTimeout reports whether an error says that a command took too long to arrive.
func (c *Conn) IsTimeout(err error) bool {
	return errors.Is(err, os.ErrDeadlineExceeded) && !c.server.isClosing.Load()
}

// Send writes replies and returns a buffer for the next ones. If the error is ErrIdle, that buffer
// holds the bytes that have not been sent.
func (c *Conn) Send(out []byte) ([]byte, error) {
	if len(out) == 0 {
		return out, nil
	}

	// The outbox may wait for the client, which an event loop must not do. The loop therefore
	// writes directly to the socket.
	w := c.stream
	if c.isNonBlocking {
		w = c.Conn
	}

	n, err := w.Write(out)
	if err == ErrIdle {
		return out[:copy(out, out[n:])], err
	}

	if cap(out) > c.FreeBytes {
		out = nil
	}
	c.Memory.Set(0)
	return out[:0], err
}

// endReading interrupts a read that is waiting for a command.
func (c *Conn) endReading() {
	_ = c.SetReadDeadline(time.Unix(1, 0))
	if c.loop != nil {
		c.loop.interrupt(c)
	}
}

// release ends a connection whose session is over: it delivers the queued replies, closes the
// socket, and frees the memory and the slot.
func (c *Conn) release() {
	defer c.slot.Release()
	defer c.Account.Close()
	c.Client.EndWait()

	// Some clients read the last replies only after they have sent the rest of their pipeline, so
	// keep consuming input while replies are queued. The queue is checked again after each
	// maxStall, a short interval that outbox.go defines.
	for c.outbox.isSending() && errors.Is(c.discardInput(maxStall), os.ErrDeadlineExceeded) {
	}
	c.outbox.wait()
	c.linger()
	_ = c.Conn.Close()
	c.outbox.wait() // TLS may have queued its closing alert
	if c.loop != nil {
		c.loop.forget(c)
	}
}

const (
	// lingerTime is how long a connection that the server has ended waits for the client to close
	// it.
	lingerTime = 2 * time.Second
	// quietTime is how long a shutdown waits for a client that does nothing. A connection pool does
	// not notice the end of a connection before it uses that connection again.
	quietTime = 500 * time.Millisecond
)

// linger gives the client time to close its side first. Input for a closed socket resets the
// connection, and the client then loses the replies that it has not read yet.
func (c *Conn) linger() {
	if c.server.isClosing.Load() {
		if sinceReply, _ := idleTimes(c.Client.Conn); sinceReply >= quietTime {
			return
		}
	}

	if !c.closeWrite() {
		return
	}

	for end := time.Now().Add(lingerTime); time.Now().Before(end); {
		if !errors.Is(c.discardInput(maxStall), os.ErrDeadlineExceeded) {
			return
		}
		sinceReply, sinceInput := idleTimes(c.Client.Conn)
		if c.server.isClosing.Load() && min(sinceReply, sinceInput) >= quietTime {
			return
		}
	}
}

// discardInput reads for the time d. It returns nil if the client has ended its input by then.
func (c *Conn) discardInput(d time.Duration) error {
	_ = c.outbox.SetReadDeadline(time.Now().Add(d))
	_, err := io.Copy(io.Discard, c.outbox.Conn)
	return err
}

// closeWrite tells the client that no more replies follow, and reports whether that was possible.
func (c *Conn) closeWrite() bool {
	if t, ok := c.Conn.(*tls.Conn); ok {
		_ = t.CloseWrite() // fails if the handshake has failed
		c.outbox.wait()
	}
	return c.Client.CloseWrite() == nil
}
