package standalone

import (
	"bytes"
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"kvd/lsm"
	"kvd/lsm/budget"
	"kvd/replication/internal/member/replica"
)

// This file runs a function as a Txn (txn.go), either read-only (View) or read-write (Update). It
// repeats an attempt that was torn, or that needed keys that were not in memory.

var txnPool = sync.Pool{New: func() any { return new(Txn) }}

// begin resets t for an attempt, and keeps its buffers.
func (t *Txn) begin(s *Store, now time.Time, mayBlock bool) {
	clear(t.writes) // of an earlier attempt
	*t = Txn{s: s, now: now.UnixMilli(), mayBlock: mayBlock, writes: t.writes[:0],
		buf: t.buf[:0], keys: t.keys, began: now}
	t.keys.Reset()
}

// release adds the keys of t to the hot key statistics, and returns t to the pool, unless its
// buffers are large. t need not have begun.
func (s *Store) release(t *Txn) {
	s.watch.NoteSet(&t.keys)
	const maxPooledWrites = 1024
	if cap(t.buf) > replica.MaxInlineBytes || cap(t.writes) > maxPooledWrites {
		return
	}
	t.readMemory = nil
	clear(t.writes) // the rest of the array is zero already
	t.writes = t.writes[:0]
	txnPool.Put(t)
}

// TryView is the non-blocking form of View. A step that would block fails with ErrWouldBlock.
// TryView returns false if do read a write that is not yet durable; the caller must discard the
// results.
func (s *Store) TryView(now time.Time, do func(t *Txn)) bool {
	t := txnPool.Get().(*Txn)
	defer s.release(t)
	t.begin(s, now, false) // false: read only what is in memory
	t.noWait = true
	do(t)
	return !t.readUnsynced
}

// View runs do as a read-only transaction that judges expiry by now. It returns when all the data
// that do has read is durable. If do calls Peek, it may be called twice.
func (s *Store) View(now time.Time, do func(t *Txn)) error {
	t := txnPool.Get().(*Txn)
	defer s.release(t)
	return s.view(t, now, do)
}

func (s *Store) view(t *Txn, now time.Time, do func(t *Txn)) error {
	t.begin(s, now, true) // true: reads may block on disk I/O
	do(t)
	if t.isTorn {
		t.begin(s, now, true)
		t.snapshot = s.db.NewSnapshot()
		defer t.snapshot.Close()
		do(t)
	}
	if t.readUnsynced {
		return s.syncVersioned()
	}
	return nil
}

// ViewBatch is like View, but overlaps the disk reads of do. If the first call of do needs keys
// that are not in memory, they appear to be absent, and do is called again once they are cached.
func (s *Store) ViewBatch(now time.Time, do func(t *Txn)) error {
	t := txnPool.Get().(*Txn)
	defer s.release(t)
	t.begin(s, now, false) // false: read only what is in memory
	do(t)
	switch {
	case len(t.uncached) > 0 || t.isTorn:
		t.prefetch()
		return s.view(t, now, do)
	case t.readUnsynced:
		return s.syncVersioned()
	}
	return nil
}

// prefetch removes repeated keys from t.uncached, and reads its small, local values into the cache.
func (t *Txn) prefetch() {
	slices.SortFunc(t.uncached, bytes.Compare)
	t.uncached = slices.CompactFunc(t.uncached, bytes.Equal)
	if len(t.uncached) < 2 {
		return // there is nothing to overlap
	}
	names := make([][]byte, len(t.uncached))
	for i, key := range t.uncached {
		names[i] = t.s.lower(key) // its storage key, encoded like the lower bound of a range
	}
	t.s.db.Hooks().Prefetch(names, maxNoWaitValueBytes)
}

// errUncached aborts an attempt of a transaction that would have read from disk under the lock.
var errUncached = errors.New("the keys must first be read from disk")

// Update runs do as an isolated, atomic transaction, and returns when its writes and the data that
// it has read are durable. It may call do several times; only the last call takes effect. If do
// returns an error, nothing is written. With noWait, a step that would block fails with
// ErrWouldBlock.
func (s *Store) Update(ctx context.Context, do func(t *Txn) error, noWait bool) error {
	t := txnPool.Get().(*Txn)
	defer s.release(t)

	var unreachable map[string]error
	for try := 0; ; try++ {
		err := s.apply(ctx, ordered, func(to *writeBatch) error {
			// With noWait, the commit does not wait for eviction. Its puts fail with ErrWouldBlock
			// instead.
			to.mayDelay = to.mayDelay && !noWait
			t.begin(s, time.Now(), try > maxPrefetchTries)
			t.unreachable = unreachable
			t.noWait = noWait
			t.ordered = true
			t.isDiskFull = s.db.Disk().IsFull
			err := do(t)
			if len(t.uncached) > 0 {
				return errUncached
			}
			if err != nil {
				return err
			}

			// On a full disk, a put may use the reserve if its batch is marked as conditional and
			// it adds no data. checkFreeSpace (diskfull.go) has admitted only puts that qualify.
			to.isConditional = t.isDiskFull
			t.fill(to)
			return nil
		})

		switch {
		case err == errUncached:
			t.prefetch()
			// prefetch skips large values and those in an object store, so read each key as well. A
			// key whose store is unreachable fails its step in the next attempt.
			for _, key := range t.uncached {
				// The context of a front end has a deadline, but no timer.
				if deadline, ok := ctx.Deadline(); ok && time.Now().After(deadline) {
					return context.DeadlineExceeded
				}
				_, err := t.getOnce(ctx, nil, s.lower(key)) // by its storage key
				if errors.Is(err, budget.ErrExhausted) {
					return err
				}
				if errors.Is(err, lsm.ErrTierAway) {
					if unreachable == nil {
						unreachable = make(map[string]error)
					}
					unreachable[string(key)] = err
				}
			}
		case err != nil:
			return err
		case len(t.writes) > 0:
			return s.syncAll()
		case t.readUnsynced:
			return s.syncVersioned()
		default:
			return nil
		}
	}
}

// maxPrefetchTries limits the retries of a transaction after cache misses. Later attempts read from
// disk under the lock. The limit is needed because there may be no cache, and because one read may
// determine the next.
const maxPrefetchTries = 2
