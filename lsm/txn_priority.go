package lsm

import (
	"context"

	"kvd/lsm/internal/txn"
)

// A transaction that has conflicted repeatedly gets a priority: a claim on the keys that it reads,
// which other writers wait for before they write those keys. [DB.UpdateContext] has the rules, and
// txn.Arbiter keeps the queue of priorities. This file connects that queue to the commit lock.

// awaitCommits returns when all commits that have their sequence numbers are visible.
func (db *DB) awaitCommits() {
	db.commit.Acquire()
	last := db.commit.lastSeq
	db.commit.Unlock()
	db.published.Wait(last)
}

// yieldToPriority waits until no transaction has priority over the given writes. The caller holds
// the commit lock, which is released during the wait. After an error, the lock is no longer held.
func (db *DB) yieldToPriority(ctx context.Context, writes txn.Writes) error {
	arbiter := &db.txns.arbiter
	if arbiter.Blocking(writes, nil) == nil {
		return nil
	}

	// Join the queue, so that only the priorities that arrived earlier can block these writes.
	place := arbiter.Enqueue(writes)
	defer place.Release()
	for p := arbiter.Blocking(writes, place); p != nil; p = arbiter.Blocking(writes, place) {
		db.commit.Unlock()
		if err := p.Wait(ctx, db.done); err != nil {
			return err
		}
		db.commit.Acquire()
	}
	return nil
}

// blockingPriority returns a priority that forbids the commit of b, or nil. own is the priority of
// the committing transaction, or nil. The caller holds the commit lock.
func (db *DB) blockingPriority(b *Batch, own *txn.Priority) *txn.Priority {
	if db.txns.arbiter.IsIdle() {
		return nil
	}
	return db.txns.arbiter.Blocking(txn.WritesOf(b), own)
}

// protect extends the priority of t to [lower, upper), which t is about to read.
//
// That range may have been written since t began, which would be a conflict. protect therefore also
// moves the snapshot to the present. The code that runs in t cannot notice that, because everything
// that it has read has been protected from writes ever since. Nothing protects a key from expiry,
// so the snapshot stops moving once a key that t has read has expired.
func (t *Txn) protect(lower, upper []byte) {
	db := t.snap.db
	t.priority.Protect(lower, upper)
	db.awaitCommits()

	db.mu.Lock()
	defer db.mu.Unlock()

	now := db.expiry.now()
	if t.valid.hasEnded(now) {
		t.protectsReads = false
		return
	}

	seq := db.published.Seq() // first, so that the priority has held at least until seq
	if seq != t.snap.seq && t.priority.Holds() {
		t.snap.unregisterLocked()
		t.snap.registerLocked(seq)
		t.valid.from = max(t.valid.from, now)
		if t.snap.pin == nil { // t may now see the first expiring entries
			db.expiry.pinLocked(&t.snap)
		}
	}
}
