package frontend

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	"kvd/lsm/kv"
	"kvd/replication/client"
	"kvd/replication/wire"
)

// IsInDoubt reports whether a command that failed with err may have taken effect, wholly or in
// part. After every other error of Transact or Add, nothing was written.
func IsInDoubt(err error) bool {
	return errors.Is(err, client.ErrInDoubt) || errors.Is(err, kv.ErrInDoubt)
}

// rejectionErrors are the errors with which a store rejects a write before starting it.
var rejectionErrors = []error{
	client.ErrBadRequest, client.ErrClock, client.ErrCondition, client.ErrDraining,
	client.ErrFuture, client.ErrNoNumber, client.ErrNotLinearizable, client.ErrOverflow,
	client.ErrOverloaded, client.ErrTooManySiblings, client.ErrClosed, client.ErrDiskFull,
	client.ErrReadOnly, client.ErrSuspended,
}

// writeError classifies the result of a write request. An error that does not prove that the write
// was rejected, such as a bare timeout, is reported as in doubt.
func writeError(err error) error {
	switch {
	case err == nil, IsInDoubt(err),
		slices.ContainsFunc(rejectionErrors, func(e error) bool { return errors.Is(err, e) }),
		has[*client.RemoteError](err), has[*client.UnavailableError](err),
		has[*client.EpochError](err), has[*wire.HolderError](err), has[*kv.CorruptError](err),
		has[*kv.KeySizeError](err), has[*kv.ValueSizeError](err):
		return err
	}
	return fmt.Errorf("%w: %w", client.ErrInDoubt, err)
}

// PartlyApplied is the error of a command that failed after it had written some of its keys. It
// does not wrap the cause, which on its own would mean "not executed".
func PartlyApplied(cause error) error {
	return fmt.Errorf("%w: some of the keys were written before this error: %s", client.ErrInDoubt,
		cause.Error())
}

// ErrorText returns the message of an error of the store without package prefixes. Nodes that run
// an older version send such prefixes, and a few errors keep theirs for released clients.
func ErrorText(err error) string {
	parts := slices.DeleteFunc(strings.Split(err.Error(), ": "), func(part string) bool {
		return part == "replication" || part == "lsm" || part == "node"
	})
	return strings.Join(parts, ": ")
}

func has[E error](err error) bool {
	_, ok := errors.AsType[E](err)
	return ok
}
