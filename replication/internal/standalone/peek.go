package standalone

import (
	"errors"

	"kvd/replication/localtxn"
)

// maxNoWaitPeekKeys is the largest number of keys that a non-blocking step peeks at once.
const maxNoWaitPeekKeys = 64

// maxGrownBytes is the size from which Get and Peek no longer append to Txn.buf. Growing the buffer
// copies it, and the values that were returned earlier keep each old copy alive.
const maxGrownBytes = 1 << 20

// errTorn fails a step of a read-only transaction whose keys changed between two of its reads.
var errTorn = errors.New("the keys must be read from a snapshot")

// IsAtomic reports that the writes to several keys are atomic.
func (t *Txn) IsAtomic() bool { return true }

// Peek returns the states of keys that belong to another key, the guard, as the pages of a large
// Redis collection belong to its root. The guard is the key that Get has read last, and every write
// of the other keys must also write it. The states are consistent with that of the guard.
//
// A read-only transaction takes no lock, so Peek reads the guard again. If it has changed, the read
// is torn: the step fails, and View repeats the transaction on a snapshot.
func (t *Txn) Peek(keys ...[]byte) []localtxn.Held {
	states := make([]localtxn.Held, len(keys))
	guard := t.lastRead
	if t.noWait && len(keys) > maxNoWaitPeekKeys {
		t.Fail(localtxn.ErrWouldBlock)
		return states
	}

	if len(keys) > maxNoWaitPeekKeys || t.retired+len(t.buf) > maxGrownBytes {
		// The values get a buffer of their own, which is freed when the caller drops them. They do
		// not count toward MaxTxnBytes.
		const typicalBytes = 3 << 10
		defer func(kept []byte, retired int) { t.buf, t.retired = kept, retired }(t.buf, t.retired)
		t.retired = 0
		t.buf = make([]byte, 0, len(keys)*typicalBytes)
	}

	for i, key := range keys {
		states[i] = t.visible(key, t.read(key))
	}

	if !t.ordered && t.snapshot == nil && guard.key != nil &&
		t.Has(guard.key).Version != guard.version {
		t.isTorn = true
		if t.noWait {
			t.Fail(localtxn.ErrWouldBlock)
		}
		t.Fail(errTorn)
	}
	t.lastRead = guard
	return states
}
