package client

import (
	"errors"

	"kvd/replication/wire"
)

// isAccessError reports whether a node has refused a request because of the client's credentials or
// permissions. All nodes have the same users, so such a request is not retried.
func isAccessError(err error) bool {
	return errors.Is(err, wire.ErrUnauthenticated) || errors.Is(err, wire.ErrDenied)
}

// loginFailure is the error of a transport whose credentials the node has rejected, such as a
// *netquic.LoginError.
type loginFailure interface {
	error
	Unauthenticated() bool
}

// transportError returns the error of a Caller, and makes a failed login match ErrUnauthenticated.
func transportError(err error) error {
	if e, ok := errors.AsType[loginFailure](err); ok && e.Unauthenticated() {
		return unauthenticatedError{err}
	}
	return err
}

type unauthenticatedError struct{ error }

func (e unauthenticatedError) Unwrap() []error { return []error{e.error, wire.ErrUnauthenticated} }
