package standalone

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"

	"kvd/lsm"
	"kvd/replication/internal/cas"
	"kvd/replication/internal/member/replica"
)

// isolation selects the writes that a commit excludes while it reads and applies its batch. There
// are two locks:
//
//   - versions.mu serializes the assignment of versions. Only the keys of linearizable buckets have
//     versions; see versions.go.
//   - Store.writes is a read-write lock that every write holds.
type isolation int

const (
	// blind excludes only exclusive transactions and the steps of a conversion, by read-locking
	// Store.writes. It is for writes of unversioned keys that do not depend on stored data.
	blind isolation = iota
	// ordered also excludes other ordered transactions, by holding versions.mu. Only an ordered
	// transaction may assign versions.
	ordered
	// exclusive excludes all other writes, by locking Store.writes. It is for a read-modify-write
	// of an unversioned key, and for the expiry sweep.
	exclusive
)

// writeLock is held by every write until it is visible. Its exclusive holder therefore sees no
// write in progress, and may change what writes must respect: the [bucketConfig] and the progress
// of a [conversion].
type writeLock struct {
	sync.RWMutex
	err error // if set, all writes fail with it
	// publishedErr is a copy of err for Store.Rules, which takes no lock.
	publishedErr atomic.Pointer[error]
}

// setErr replaces err. The caller holds the lock exclusively, or is opening the store.
func (l *writeLock) setErr(err error) {
	l.err = err
	l.publishedErr.Store(&err)
}

// commit calls apply and then gives the batch the durability d. The callback fill reads what it
// needs, and adds the writes to the batch.
func (s *Store) commit(ctx context.Context, level isolation, d lsm.Durability,
	fill func(*writeBatch) error) error {
	if err := s.apply(ctx, level, fill); err != nil {
		return err
	}
	// The sync runs outside the locks, so that other writes can share it.
	if level == ordered && d == lsm.Sync {
		// Sync unconditionally, unlike syncVersioned, which does so only if a version is not
		// durable yet. If the bucket has just ceased to be linearizable, the batch may have
		// assigned none.
		return s.syncAll()
	}
	return Sync(s.db, d)
}

// apply calls fill under the locks of the isolation level, and applies the batch without a sync
// unless fill fails. In a database with the object layout (see layout.go), the expiry sweep and all
// user writes except TryWrite take this path. A write of a cache bucket may have to wait, and fill
// is then called again.
func (s *Store) apply(ctx context.Context, level isolation, fill func(*writeBatch) error) error {
	// Only the first attempt may be delayed (the last argument), so a write waits at most once.
	err := s.attempt(ctx, level, fill, true)
	if err == errCacheFull {
		replica.AwaitEviction(ctx, s.isCacheFull)
		err = s.attempt(ctx, level, fill, false)
	}
	return err
}

// attempt takes the locks of the isolation level and calls applyLocked. With mayDelay, it returns
// errCacheFull instead of adding to a full cache.
func (s *Store) attempt(ctx context.Context, level isolation, fill func(*writeBatch) error,
	mayDelay bool) error {
	b := s.newBatch()
	defer b.release()

	b.mayDelay = mayDelay
	if level == ordered {
		s.versions.mu.Lock()
		defer s.versions.mu.Unlock()
		b.last = s.versions.last
		b.absences = &s.versions.absences // the revisions of absent keys; see absence.go
	}

	if level == exclusive {
		s.writes.Lock()
		defer s.writes.Unlock()
	} else {
		s.writes.RLock()
		defer s.writes.RUnlock()
	}
	return s.applyLocked(ctx, level, b, fill)
}

// applyLocked fills and applies b. For an ordered commit it also advances the version counters.
func (s *Store) applyLocked(ctx context.Context, level isolation, b *writeBatch,
	fill func(*writeBatch) error) error {
	v := &s.versions
	switch {
	case level == ordered && v.err != nil:
		return v.err
	case s.writes.err != nil:
		return s.writes.err
	}

	switch err := fill(b); {
	case err != nil:
		return err
	case b.err != nil:
		return b.err
	case b.addsToCache && b.mayDelay && s.isCacheFull():
		return errCacheFull
	case level != blind && b.b.Len() == 0: // fill has only read, or its first write is invalid
		return b.b.Err()
	case level != ordered:
		return s.applyBatch(ctx, b)
	}

	// A reader syncs if v.durable is below v.begun, because it may have seen a change that is not
	// durable. v.begun therefore has to advance before the batch becomes visible.
	v.begun.Store(uint64(b.last))
	err := s.applyBatch(ctx, b)
	if replica.IsVisible(err) {
		s.feed.captures.recordBatch(b.b)
	}

	switch {
	case err == nil:
		v.last = b.last
	case errors.Is(err, lsm.ErrInDoubt):
		// A version consists of a round and a sequence number (see cas.At), and the first batch of
		// a round stores that round. This batch is visible, but may be lost, and with it the record
		// of a round that it has begun. Skip the rest of the round, so that the next change records
		// a new one.
		v.last = cas.EndOf(b.last.Round())
	}

	v.begun.Store(uint64(v.last))
	v.applied.Store(uint64(v.last))
	return err
}

// Sync gives all earlier writes to db the durability d. Those writes are already visible, so any
// error wraps lsm.ErrInDoubt.
func Sync(db *lsm.DB, d lsm.Durability) error {
	if d == lsm.NoSync {
		return nil
	}
	err := db.Apply(barrier, d)
	// The engine's error may say that nothing was written, but that refers to the empty batch.
	if err != nil && !errors.Is(err, lsm.ErrInDoubt) {
		err = fmt.Errorf("%w: %w", lsm.ErrInDoubt, err)
	}
	return err
}

// barrier is an empty batch that is never modified. Applying it waits for all earlier writes.
var barrier = new(lsm.Batch)

var batchPool = sync.Pool{New: func() any {
	return &writeBatch{convertingBatch: convertingBatch{objectBatch: objectBatch{new(lsm.Batch)}}}
}}

func (s *Store) newBatch() *writeBatch {
	b := batchPool.Get().(*writeBatch)
	b.store = s
	b.conv = &s.conversion
	b.buckets = &s.buckets
	return b
}

// release returns b to the pool, unless it has grown so large that the pool would waste memory.
func (b *writeBatch) release() {
	if b.b.Bytes() <= 2*replica.MaxInlineBytes {
		b.b.Reset()
		b.store = nil
		b.conv = nil
		b.buckets = nil
		b.err = nil
		b.absences = nil
		b.isConditional = false
		b.isDeletion = false
		b.addsToCache = false
		batchPool.Put(b)
	}
}
