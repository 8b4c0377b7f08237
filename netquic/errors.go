package netquic

import (
	"context"
	"errors"
	"fmt"

	"github.com/quic-go/quic-go"
)

// Reason is why an end closed a connection: the application error code of the QUIC
// CONNECTION_CLOSE. Wire constants, never renumbered.
type Reason uint64

const (
	ReasonDone         Reason = 0  // the client has no more calls
	ReasonShutdown     Reason = 1  // the server stopped
	ReasonFrameTooLong Reason = 2  // a length above the limit
	ReasonUnknownKind  Reason = 3  // a kind this end does not take
	ReasonMalformed    Reason = 4  // too short, an unknown status, or bytes behind a bare status
	ReasonTruncated    Reason = 5  // the lane ended inside a frame
	ReasonSlowFrame    Reason = 6  // a frame was begun and not completed in time
	ReasonSlowReader   Reason = 7  // answers were not taken in time
	ReasonUnstarted    Reason = 8  // the server stopped, having executed nothing on this connection
	ReasonReplaced     Reason = 9  // the peer has opened a newer connection
	ReasonRemoved      Reason = 10 // the other end is no node of the cluster any more
	reasonCount               = 11
)

var reasonNames = [reasonCount]string{
	"done", "shutdown", "frame too long", "unknown kind", "malformed frame", "truncated frame",
	"slow frame", "slow reader", "unstarted", "replaced", "no longer a member",
}

func (r Reason) String() string {
	if r < reasonCount {
		return reasonNames[r]
	}
	return fmt.Sprintf("reason %d", uint64(r))
}

var (
	// ErrInDoubt matches (errors.Is) a failed call that may have been executed: it was sent and no
	// answer came. Every other failure of Call means that it certainly was not.
	ErrInDoubt = errors.New("the request may have been executed")
	// ErrTimeout is the cause of a call that ended by its deadline without a context ending. It
	// matches context.DeadlineExceeded too.
	ErrTimeout error = timeoutError{}
	// ErrOverloaded is the server's answer when it has as many calls in flight as it takes.
	ErrOverloaded = errors.New("server overloaded")
	// ErrClosed is returned by a closed client or server.
	ErrClosed = errors.New("client or server is closed")
	// ErrRefused says that the address answered that nothing listens there.
	ErrRefused = errors.New("nothing is listening at this address")
	// ErrWrongProtocol says that the other end speaks none of our protocols.
	ErrWrongProtocol = errors.New("the server does not support protocol " + Protocol)
	// ErrAnswerTooLarge says that the call was executed, but its answer exceeds the frame limit.
	ErrAnswerTooLarge = errors.New("the response exceeds the frame size limit")
	// ErrNoPin is returned by NewClient when the options give no way to know the server.
	ErrNoPin = errors.New("cannot authenticate the server: Options has no Pin, Authority or " +
		"KnownServers")

	errDraining = errors.New("server shutting down")
	errLaneDead = errors.New("stream closed")
	errExpired  = errors.New("deadline passed before the server started the request")
)

// RemoteError is an error the server's Handler returned. Code and Message are the application's.
type RemoteError struct {
	Code    uint32
	Message string
}

func (e *RemoteError) Error() string {
	return fmt.Sprintf("remote error %d: %s", e.Code, e.Message)
}

// CallError is a call that got no answer from the server's Handler.
type CallError struct {
	Addr    string // of the server
	InDoubt bool   // it may have been executed; otherwise it certainly was not
	Err     error  // the cause: a context's error, ErrTimeout, ErrOverloaded, *CloseError, ...
}

func (e *CallError) Error() string {
	doubt := "not executed"
	if e.InDoubt {
		doubt = "outcome unknown"
	}
	return fmt.Sprintf("request to %s (%s): %v", e.Addr, doubt, e.Err)
}

// Unwrap returns the cause.
func (e *CallError) Unwrap() error { return e.Err }

// Is makes errors.Is(err, ErrInDoubt) tell whether the call may have been executed.
func (e *CallError) Is(target error) bool { return target == ErrInDoubt && e.InDoubt }

// CloseError is a connection that one end closed on purpose.
type CloseError struct {
	Reason Reason
	Remote bool // the other end closed it
	Detail string
}

func (e *CloseError) Error() string {
	who := "closed locally"
	if e.Remote {
		who = "closed by the remote side"
	}
	s := fmt.Sprintf("connection %s: %s", who, e.Reason)
	if e.Detail != "" && e.Detail != e.Reason.String() {
		s += " (" + e.Detail + ")"
	}
	return s
}

// SizeError is a request that no frame holds. Nothing was sent.
type SizeError struct {
	Bytes, MaxBytes int // of the whole frame
}

func (e *SizeError) Error() string {
	return fmt.Sprintf("request frame of %d bytes exceeds the limit of %d", e.Bytes, e.MaxBytes)
}

// closeCause turns the error a QUIC connection ended with into ours.
func closeCause(err error) error {
	var app *quic.ApplicationError
	if errors.As(err, &app) {
		return &CloseError{Reason: Reason(app.ErrorCode), Remote: app.Remote,
			Detail: app.ErrorMessage}
	}
	var te *quic.TransportError
	if errors.As(err, &te) && te.Remote && te.ErrorCode == alertBadCertificate {
		return ErrCertRefused
	}
	return err
}

type timeoutError struct{}

func (timeoutError) Error() string        { return "deadline exceeded" }
func (timeoutError) Is(target error) bool { return target == context.DeadlineExceeded }
