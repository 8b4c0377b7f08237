package client

import (
	"errors"

	"kvd/replication/wire"
)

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
