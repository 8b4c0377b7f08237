package tcp

import "errors"

// Session is the protocol state of one connection. Each front end implements it.
type Session interface {
	// Serve executes commands until the connection ends or Conn.Await returns ErrIdle. In the
	// latter case it returns true, and is called again when more input has arrived.
	Serve() (isIdle bool)
	// Shrink drops the buffers that have grown. It is called only when all commands that have
	// arrived are executed, and their replies sent.
	Shrink()
}

// Shared is a Session that can run non-blocking commands on an event loop, without a goroutine of
// its own.
type Shared interface {
	Session
	// TryServe executes the commands that have arrived, if it can do so without blocking.
	TryServe() Next
	// Flush sends replies without blocking, and reports whether the session has no work left.
	Flush() bool
}

// Next tells the event loop what to call after Shared.TryServe.
type Next int

const (
	Replied   Next = iota // Flush
	Grouped               // Options.ExecuteGroup, then Flush
	Dedicated             // Serve, in a goroutine of its own
	Started               // Options.Submit, and Flush after the session has called Conn.Resume
)

// ErrIdle means that the connection cannot make progress without blocking, typically because the
// client is idle between commands and needs no goroutine.
var ErrIdle = errors.New("the connection is idle")
