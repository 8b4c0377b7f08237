package linear

import (
	"maps"
	"slices"
	"time"

	"kvd/replication/internal/member/env"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

const (
	holdTime    = 100 * time.Millisecond // how long a hold lasts unless it is renewed
	maxHoldTime = 500 * time.Millisecond // the longest time for which a hold defers a write
)

// holdTable implements wire.Txn.Hold for one partition. A client that reads keys and then writes
// them conditionally would never succeed if other clients wrote those keys all the time. Its read
// can therefore place a hold on them: a short advisory lock that defers the single-key writes of
// others. A deferred write (a casOp) has not reached the cas.Leader yet, so safety does not depend
// on this table.
type holdTable struct {
	keys      map[string]*keyHold
	nextPurge time.Duration // when the holds that have ended are next removed
}

// keyHold is the hold on one key.
type keyHold struct {
	since, until time.Duration
	deferred     []uint64 // IDs of the casOps that wait for it
}

// holdRoundTrips extends holdTime between distant nodes, so that a hold outlasts the read, its
// response and the arrival of the write.
const holdRoundTrips = 4

// holdTimeOf returns how long a hold on key lasts unless it is renewed.
func holdTimeOf(e *env.Env, key []byte) time.Duration {
	length := holdTime
	for _, id := range e.Place.Writers(ring.PartitionOf(key)) {
		if l := e.Links[id]; l != nil {
			length = max(length, holdRoundTrips*l.MinRoundTrip())
		}
	}
	return min(length, maxHoldTime)
}

// place holds the keys of a transaction that are not held yet. A transaction that has only checks
// also renews the others.
func (t *holdTable) place(e *env.Env, txn *wire.Txn) {
	now := e.Now.Since
	if now >= t.nextPurge {
		maps.DeleteFunc(t.keys, func(_ string, h *keyHold) bool { return h.until <= now })
		t.nextPurge = now + holdTime
	}
	if t.keys == nil {
		t.keys = make(map[string]*keyHold)
	}

	isRenewal := len(txn.Reads)+len(txn.Writes) == 0
	for key := range txn.Keys() {
		if h := t.keys[string(key)]; h == nil || h.until <= now {
			t.keys[string(key)] = &keyHold{since: now, until: now + holdTimeOf(e, key)}
		} else if isRenewal {
			h.until = min(now+holdTimeOf(e, key), h.since+maxHoldTime)
		}
	}
}

// defers reports whether a single-key write must wait, and if so wakes it when the hold ends. Only
// one hold can defer a write, so that successive holds cannot starve it.
func (t *holdTable) defers(e *env.Env, r *casOp) bool {
	h := t.keys[string(r.op.Key)]
	if h == nil || h.until <= e.Now.Since || !r.op.Changes() {
		return false
	}
	if !r.wasDeferred {
		r.wasDeferred = true
		h.deferred = append(h.deferred, r.id)
	} else if !slices.Contains(h.deferred, r.id) {
		return false
	}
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
// keeps them, because its client is about to write on the basis of what it has read. One with Hold
// that has written lets the deferred writes proceed, and then holds its keys anew.
func (t *holdTable) txnDone(e *env.Env, txn *wire.Txn, hasWritten bool) {
	if txn.Hold && !hasWritten {
		return
	}
	t.release(e, txn)
	if txn.Hold {
		t.place(e, txn)
	}
}

// maxForwardedWait lets a forwarded write begin before its sender may give up (see isOutdated), or
// takes this node for silent.
const maxForwardedWait = min(maxCarryOver, env.SilentAfter) * 4 / 5

// awaitsReadHolds reports whether a write must wait for a snapshot, and if so wakes it later.
//
// A Prepare does not wait, because the snapshot may in turn wait for the other intents of its
// transaction. The coordinator has waited before it began.
func (r *casOp) awaitsReadHolds(e *env.Env) bool {
	if r.op.Txn != nil && r.op.Txn.Step != nil {
		return false
	}
	limit := (r.deadline - r.began) / 2
	if r.from.Node != "" {
		limit = min(limit, maxForwardedWait)
	}
	id := r.id
	wait := e.DeferForReadHolds(&r.op, r.began, r.began+limit, func() {
		if r, ok := e.Ops[id].(*casOp); ok {
			r.wakeIn(e, 0)
		}
	})
	if wait > 0 {
		r.wakeIn(e, wait)
	}
	return wait > 0
}
