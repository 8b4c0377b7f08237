package linear

import (
	"maps"
	"time"

	"kvd/replication/internal/env"
	"kvd/replication/wire"
)

// holdTime is the longest time for which wire.Txn.Hold defers a write.
const holdTime = 100 * time.Millisecond

// holdTable implements wire.Txn.Hold for one partition. It lets a client that reads keys and then
// writes them conditionally succeed although others write them all the time. A deferred write has
// not reached the Lead yet, so safety does not depend on this table.
type holdTable struct {
	keys      map[string]*keyHold
	nextPurge time.Duration // when the holds that have ended are next removed
}

type keyHold struct {
	until    time.Duration
	deferred []uint64 // IDs of casOps
}

// place holds the keys of a transaction that are not held yet.
func (t *holdTable) place(e *env.Env, txn *wire.Txn) {
	now := e.Now.Since
	if now >= t.nextPurge {
		maps.DeleteFunc(t.keys, func(_ string, h *keyHold) bool { return h.until <= now })
		t.nextPurge = now + holdTime
	}
	if t.keys == nil {
		t.keys = make(map[string]*keyHold)
	}
	for key := range txn.Keys() {
		if h := t.keys[string(key)]; h == nil || h.until <= now {
			t.keys[string(key)] = &keyHold{until: now + holdTime}
		}
	}
}

// defers reports whether a single-key write must wait, and if so wakes it when the hold ends. A
// write is deferred at most once, so that successive holds cannot starve it.
func (t *holdTable) defers(e *env.Env, r *casOp) bool {
	h := t.keys[string(r.op.Key)]
	if h == nil || h.until <= e.Now.Since || r.wasDeferred || !r.op.Changes() {
		return false
	}
	r.wasDeferred, h.deferred = true, append(h.deferred, r.id)
	r.wakeIn(e, h.until-e.Now.Since)
	return true
}

// release ends the holds on the keys of a transaction that is done, and wakes the deferred writes.
func (t *holdTable) release(e *env.Env, txn *wire.Txn) {
	if len(t.keys) == 0 {
		return
	}
	for key := range txn.Keys() {
		h := t.keys[string(key)]
		if h == nil {
			continue
		}
		for _, id := range h.deferred {
			if r, ok := e.Ops[id].(*casOp); ok {
				r.wakeIn(e, 0)
			}
		}
		delete(t.keys, string(key))
	}
}

// txnDone updates the holds for a transaction that is done. One with Hold that has written nothing
// keeps them, because its client is about to write on the basis of what it has read.
func (t *holdTable) txnDone(e *env.Env, txn *wire.Txn, hasWritten bool) {
	if txn.Hold && !hasWritten {
		return
	}
	if t.release(e, txn); txn.Hold {
		t.place(e, txn)
	}
}
