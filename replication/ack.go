package replication

import (
	"errors"

	"kvd/lsm"
	"kvd/replication/internal/replica"
	"kvd/replication/version"
)

// ackOf converts the result of a storage operation to the status that is sent to a peer.
func ackOf(err error) ack {
	if err == nil {
		return ackOK
	}
	if err == replica.ErrStale {
		return ackStale
	}
	if errors.Is(err, lsm.ErrDiskFull) || errors.Is(err, lsm.ErrSuspended) ||
		errors.Is(err, replica.ErrHintsFull) {
		return ackFull
	}
	_, file := errors.AsType[*lsm.CorruptError](err)
	_, object := errors.AsType[*version.ObjectError](err)
	if file || object {
		return ackCorrupt
	}
	return ackFailed
}
