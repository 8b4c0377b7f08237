package standalone

import (
	"time"

	"kvd/replication/localtxn"
)

// This file bounds the time for which a read-write transaction (txn.go) holds the lock.

// clockInterval is the number of reads and steps between two readings of the clock. A short
// transaction thus never reads it, and does not fail if the process pauses.
const clockInterval = 16

// checkTime reports whether the transaction may continue. If it is late, the current step fails.
func (t *Txn) checkTime() bool {
	t.operations++
	if t.ordered && t.operations%clockInterval == 0 {
		t.isLate = time.Since(t.began) > localtxn.MaxLockTime
	}
	if t.isLate {
		t.Fail(localtxn.ErrTooSlow)
	}
	return !t.isLate
}
