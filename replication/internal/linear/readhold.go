package linear

import (
	"maps"
	"time"

	"kvd/replication/internal/member/env"
	"kvd/replication/wire"
)

// readHolds implements wire.Txn.ReadHold for one partition. A snapshot of several partitions needs
// a moment in which none of its keys changes; see package settled. Like a holdTable, this only
// delays requests before they reach the cas.Leader, so safety does not depend on it.
type readHolds struct {
	byID     map[uint64]*readHold
	deferred []uint64 // IDs of the casOps that wait
}

type readHold struct {
	keys  map[string]bool
	until time.Duration
}

// readHoldTime returns how long a hold lasts unless it is renewed, and how long a write may wait.
// A round of a snapshot takes three round trips, and the hold must outlast two.
func readHoldTime(e *env.Env, key []byte) time.Duration {
	return min(2*holdTimeOf(e, key), maxHoldTime)
}

// place holds the keys that a transaction reads.
func (t *readHolds) place(e *env.Env, txn *wire.Txn) {
	maps.DeleteFunc(t.byID, func(_ uint64, h *readHold) bool { return h.until <= e.Now.Since })
	h := t.byID[txn.ReadHold]
	if h == nil {
		if t.byID == nil {
			t.byID = map[uint64]*readHold{}
		}
		h = &readHold{keys: map[string]bool{}}
		t.byID[txn.ReadHold] = h
	}
	for _, key := range txn.Reads {
		h.keys[string(key)] = true
	}
	h.until = e.Now.Since + readHoldTime(e, txn.Reads[0])
}

// end ends a hold, and lets the deferred writes check the others again.
func (t *readHolds) end(e *env.Env, id uint64) {
	delete(t.byID, id)
	for _, id := range t.deferred {
		if r, ok := e.Ops[id].(*casOp); ok {
			r.wakeIn(e, 0)
		}
	}
	t.deferred = nil
}

// defers reports whether a write must wait, and if so wakes it when it may proceed.
func (t *readHolds) defers(e *env.Env, r *casOp) bool {
	if len(t.byID) == 0 || !r.op.Changes() {
		return false
	}

	now := e.Now.Since
	until := now
	for id, h := range t.byID {
		if h.until <= now {
			delete(t.byID, id)
		} else if h.isWrittenBy(&r.op) {
			until = max(until, h.until)
		}
	}
	until = min(until, r.began+readHoldTime(e, r.op.Key), r.began+(r.deadline-r.began)/2)
	if len(t.byID) == 0 {
		t.deferred = nil
	}
	if until <= now {
		return false
	}

	r.wasDeferred = true
	t.deferred = append(t.deferred, r.id)
	r.wakeIn(e, until-now)
	return true
}

func (h *readHold) isWrittenBy(op *wire.Op) bool {
	if op.Txn == nil {
		return h.keys[string(op.Key)]
	}
	for i := range op.Txn.Writes {
		if h.keys[string(op.Txn.Writes[i].Key)] {
			return true
		}
	}
	return false
}
