package netquic

import (
	"context"
	"errors"
	"fmt"

	"github.com/quic-go/quic-go"
)

// Reason is the reason for closing a connection, sent as the application error code of the QUIC
// CONNECTION_CLOSE frame. The values are part of the wire format and are never renumbered.
type Reason uint64

const (
	ReasonDone         Reason = 0  // the client has no more requests
	ReasonShutdown     Reason = 1  // the server stopped
	ReasonFrameTooLong Reason = 2  // the frame length exceeds the limit
	ReasonUnknownKind  Reason = 3  // this side does not accept the frame kind
	ReasonMalformed    Reason = 4  // too short, unknown status, or unexpected trailing bytes
	ReasonTruncated    Reason = 5  // the stream ended inside a frame
	ReasonSlowFrame    Reason = 6  // a frame was not completed in time
	ReasonSlowReader   Reason = 7  // responses were not read in time
	ReasonUnstarted    Reason = 8  // the server stopped; it executed none of the requests
	ReasonReplaced     Reason = 9  // the peer has opened a newer connection
	ReasonRemoved      Reason = 10 // the remote side is no longer a member
	ReasonLoginFailed  Reason = 11 // the client's credentials were rejected; nothing was executed
	ReasonEvicted      Reason = 12 // the server has too many anonymous connections
	reasonCount               = 13
)

var reasonNames = [reasonCount]string{
	"done", "shutdown", "frame too long", "unknown kind", "malformed frame", "truncated frame",
	"slow frame", "slow reader", "unstarted", "replaced", "no longer a member", "login failed",
	"too many anonymous clients",
}

func (r Reason) String() string {
	if r < reasonCount {
		return reasonNames[r]
	}
	return fmt.Sprintf("reason %d", uint64(r))
}

var (
	// ErrInDoubt matches (errors.Is) a failed request whose outcome is unknown: it was sent, but no
	// response arrived. Any other failure to get a response means that it was not executed.
	ErrInDoubt = errors.New("the request may have been executed")
	// ErrTimeout is the cause of a request that reached its deadline while its context was not
	// done. It also matches context.DeadlineExceeded.
	ErrTimeout error = timeoutError{}
	// ErrOverloaded means that the server has reached its limit of requests in flight or of memory,
	// or that the client has held a request back from a server that falls behind.
	ErrOverloaded = errors.New("server overloaded")
	// ErrClosed is returned by a closed client or server.
	ErrClosed = errors.New("client or server is closed")
	// ErrRefused means that the host reported that no server listens at the address.
	ErrRefused = errors.New("nothing is listening at this address")
	// ErrWrongProtocol means that the remote side supports none of this package's protocols.
	ErrWrongProtocol = errors.New("the server does not support protocol " + Protocol)
	// ErrResponseTooLarge means that the request was executed, but its response exceeds the frame
	// size limit.
	ErrResponseTooLarge = errors.New("the response exceeds the frame size limit")
	// ErrNoPin is returned by NewClient if the options give no way to authenticate the server.
	ErrNoPin = errors.New("cannot authenticate the server: Options has no Pin, Authority or " +
		"KnownServers")

	errDraining     = errors.New("server shutting down")
	errStreamClosed = errors.New("stream closed")
	errExpired      = errors.New("deadline passed before the server started the request")
)

// RemoteError is an error that the server's Handler returned. The application defines Code and
// Message.
type RemoteError struct {
	Code    uint32
	Message string
}

func (e *RemoteError) Error() string {
	return fmt.Sprintf("remote error %d: %s", e.Code, e.Message)
}

// CallError reports a request that received no response from the server's Handler.
type CallError struct {
	Addr    string // the server's address
	InDoubt bool   // the request may have been executed; if false, it was not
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

// Is makes errors.Is(err, ErrInDoubt) report whether the request may have been executed.
func (e *CallError) Is(target error) bool { return target == ErrInDoubt && e.InDoubt }

// CloseError reports that one side closed the connection deliberately.
type CloseError struct {
	Reason Reason
	Remote bool // the remote side closed it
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

// SizeError reports a request that exceeds the frame size limit. Nothing was sent.
type SizeError struct {
	Bytes, MaxBytes int // of the whole frame
}

func (e *SizeError) Error() string {
	return fmt.Sprintf("request frame of %d bytes exceeds the limit of %d", e.Bytes, e.MaxBytes)
}

// closeCause converts the error that ended a QUIC connection into an error of this package.
func closeCause(err error) error {
	var app *quic.ApplicationError
	if errors.As(err, &app) {
		if app.Remote && Reason(app.ErrorCode) == ReasonLoginFailed {
			return &LoginError{Message: app.ErrorMessage}
		}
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
