package tcp

import "errors"

// Session is what a door makes of a connection.
type Session interface {
	// Serve does commands until the connection is over, or until Await says ErrIdle: then it
	// returns true, and is called again when more has arrived.
	Serve() (isIdle bool)
	// End gives back what the session holds.
	End()
}

// Shared is a Session that takes no goroutine for what is done at once.
type Shared interface {
	Session
	// Try does what has arrived, if nobody has to wait for that.
	Try() Next
	// Flush sends answers as far as the client takes them, and reports whether that is all.
	Flush() bool
}

// Next is what follows Try.
type Next int

const (
	Answered Next = iota // Flush
	Joins                // Options.Together, then Flush
	Apart                // Serve, in a goroutine of its own
)

// ErrIdle says that a client is silent between two commands, and that its connection needs no
// goroutine.
var ErrIdle = errors.New("the connection is idle")
