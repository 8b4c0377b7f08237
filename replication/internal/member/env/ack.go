package env

import (
	"errors"

	"kvd/lsm"
	"kvd/replication/internal/member/replica"
	"kvd/replication/version"
)

// AckOf converts the result of a storage operation to the status that is sent to a peer.
func AckOf(err error) Ack {
	if err == nil {
		return AckOK
	}
	if err == replica.ErrStale { // the replica returns it unwrapped
		return AckStale
	}
	// AckFull covers every state in which the node refuses writes for the time being. That includes
	// suspended writes, as on a stalled disk. The peer then pauses its repair traffic at once; see
	// repair.Backoff.
	if errors.Is(err, lsm.ErrDiskFull) || errors.Is(err, lsm.ErrSuspended) ||
		errors.Is(err, replica.ErrHintsFull) {
		return AckFull
	}

	_, isCorruptFile := errors.AsType[*lsm.CorruptError](err)
	_, isCorruptObject := errors.AsType[*version.ObjectError](err)
	if isCorruptFile || isCorruptObject {
		return AckCorrupt
	}
	return AckFailed
}

// DurabilityOfRepair is the durability with which repaired objects are stored. It is the strongest
// class, because a repair does not know the durability of the original write.
const DurabilityOfRepair = lsm.Sync
