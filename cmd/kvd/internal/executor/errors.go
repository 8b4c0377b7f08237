package executor

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/lsm/budget"
	"kvd/lsm/kv"
	"kvd/replication/client"
	"kvd/replication/wire"
)

var (
	// errConflict means that a key has changed since it was read. It never leaves this package.
	errConflict = errors.New("a key has changed since it was read")
	errFault    = errors.New("internal error while executing the command; see the log of the " +
		"partition leader")
	errTooManyKeys = fmt.Errorf("%w: it accesses more than %d keys", client.ErrTxnTooLarge,
		wire.MaxTxnKeys)
	// errRunAtCoordinator moves a very large command to the node of its client, where one account
	// holds all its memory. Otherwise its reads, its result and its reply would wait for each
	// other's memory in vain. Coordinators of all versions react to errNotUnderstood in that way.
	errRunAtCoordinator = errNotUnderstood

	errContended = fmt.Errorf("%w: other clients keep changing the keys of this slow command",
		client.ErrOverloaded)
)

// rejectionErrors are the errors with which a store rejects a write before starting it.
var rejectionErrors = []error{
	client.ErrBadRequest, client.ErrClock, client.ErrCondition, client.ErrDraining,
	client.ErrFuture, client.ErrNoNumber, client.ErrNotLinearizable, client.ErrOverflow,
	client.ErrOverloaded, client.ErrTooManySiblings, client.ErrClosed, client.ErrDiskFull,
	client.ErrReadOnly, client.ErrSuspended, budget.ErrExhausted,
}

// writeError classifies the result of a write request. An error that does not prove that the write
// was rejected, such as a bare timeout, is reported as in doubt.
func writeError(err error) error {
	switch {
	case err == nil, frontend.IsInDoubt(err), isAny(err, rejectionErrors...),
		has[*client.RemoteError](err), has[*client.UnavailableError](err),
		has[*client.EpochError](err), has[*wire.NotLeaderError](err), has[*kv.CorruptError](err),
		has[*kv.KeySizeError](err), has[*kv.ValueSizeError](err):
		return err
	}
	return inDoubt(err)
}

func inDoubt(cause error) error { return fmt.Errorf("%w: %w", client.ErrInDoubt, cause) }

// isOutage reports whether a request has failed for a reason that does not depend on its keys or
// values, so that the request of another command would fail too.
func isOutage(err error) bool {
	return has[*client.UnavailableError](err) || has[*client.EpochError](err) ||
		has[*wire.NotLeaderError](err) || isAny(err, client.ErrOverloaded, client.ErrDraining,
		client.ErrClosed, context.DeadlineExceeded, context.Canceled)
}

// isPartitionOutage reports whether a partition has lacked a quorum or a leader.
func isPartitionOutage(err error) bool {
	return has[*client.UnavailableError](err) || wire.Cause(err) == wire.ErrNoLeader
}

// isPast reports whether the store refused a write because its expiry has passed.
func isPast(err error) bool { return errors.Is(wire.Cause(err), wire.ErrExpiryPassed) }

func isAny(err error, targets ...error) bool {
	return slices.ContainsFunc(targets, func(e error) bool { return errors.Is(err, e) })
}

func has[E error](err error) bool {
	_, ok := errors.AsType[E](err)
	return ok
}
