package lsm

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"kvd/lsm/internal/overlay"
	"kvd/lsm/internal/txn"
	"kvd/lsm/kv"
	"kvd/sstable"
	"kvd/wal"
)

// Transactions use optimistic concurrency control. A transaction reads a snapshot, records the keys
// and ranges that it reads (its read set), and buffers its writes. Its commit validates that no
// write since the snapshot affects the read set, and then applies the writes like a batch.
//
// A transaction that conflicts repeatedly gets a priority, which makes other writers wait before
// they write what it reads; see DB.UpdateContext and txn_priority.go.

// Errors of transactions. Each of them means that the call wrote nothing.
var (
	// ErrConflict means that a key or range that a transaction had read was written before the
	// transaction could commit. Running the transaction again may succeed.
	ErrConflict = errors.New("transaction conflicts with a concurrent write")
	// ErrTxnDone means that a transaction, or one of its iterators, was used after its end.
	ErrTxnDone = errors.New("transaction has already been committed or discarded")
	// ErrTxnReadOnly means that a read-only transaction was asked to write.
	ErrTxnReadOnly = errors.New("cannot write in a read-only transaction")
	// ErrTxnTooLarge means that a write would exceed [MaxBatchBytes], or that a read would exceed
	// [MaxTxnReadBytes]. The transaction can still commit its earlier writes.
	ErrTxnTooLarge = txn.ErrTooLarge
	// ErrIterOpen means that a transaction ended while one of its iterators was open.
	ErrIterOpen = errors.New("transaction ended with an open iterator")

	errTxnManaged = errors.New("cannot call Commit inside Update or View")
)

// MaxTxnReadBytes limits the read set of a writable transaction. A lookup counts as the length of
// its key plus 32 bytes. A seek counts as two lookups, regardless of the steps that follow it.
const MaxTxnReadBytes = txn.MaxReadBytes

// Txn is a serializable transaction. It reads a snapshot of the database merged with its own
// writes, and takes no locks while it runs. Its writes are committed atomically, and only if
// nothing that it has read has been written since it began, whether by a transaction, a plain write
// or an ingestion. Reads include keys that were not found, and for each seek of an iterator, the
// range from the seek key to the last key returned, or to the iterator's bound if it reached the
// end. An iterator that moves backward counts as having reached the end as soon as it returns the
// smallest key within its bounds. The expiry of a key counts as a write, which even a transaction
// with priority cannot delay.
//
// A write or read that returns an error leaves the transaction usable. Like a
// [Snapshot], a transaction keeps compactions from dropping old data until it ends. [DB.Close] does
// not wait for it; its reads and writes then return [ErrClosed]. A Txn is not safe for concurrent
// use.
type Txn struct {
	snap    Snapshot
	sets    *txnSets // nil if read-only or ended
	iters   []*Iter  // includes all that are open
	managed bool     // by Update or View
	isRetry bool     // an earlier attempt has already been throttled, so this one is not

	priority      *txn.Priority // nil unless earlier attempts have conflicted
	protectsReads bool          // each read extends the priority; see protect

	checked     commitMark // validation has covered the writes up to it, which are visible
	rangeWrites uint64     // readState.rangeWrites when the range tombstones were last searched
	valid       validity   // ends when the first key that a writable transaction has read expires
}

// txnSets is the write set and the read set of a transaction.
type txnSets struct {
	writes overlay.Batch
	reads  txn.ReadSet
}

// txnState is the state that the transactions of a DB share. Plain commits use only arbiter.
type txnState struct {
	arbiter txn.Arbiter
	sets    sync.Pool // of *txnSets

	// recent is the newest position in the order of commits up to which a finished transaction has
	// validated. It is visible, so it precedes the snapshots of later transactions, which can start
	// their validation from it. Guarded by DB.mu.
	recent commitMark
	open   int // transactions among DB.snapshots; guarded by DB.mu
}

// Update is [DB.UpdateContext] with [Sync] and without a deadline.
func (db *DB) Update(fn func(*Txn) error) error {
	return db.UpdateContext(context.Background(), Sync, fn)
}

// UpdateContext runs fn in a transaction and, if fn returns nil, commits it with the durability d.
// After a conflict it runs fn again, so fn must have no effects that cannot be repeated. If fn
// returns an error or panics, nothing is written. On success, everything that fn has read also has
// the durability d, even if fn wrote nothing. The other errors are those of [Txn.Commit].
//
// Other writers cannot starve fn. After two conflicts it gets priority, in the order of arrival:
// transactions, plain writes and ingestions wait before they write what its previous attempt has
// read. After a third conflict, they also wait before they write what the current attempt has read,
// or within the bounds of its iterators. Writes to other keys, and transactions on other keys, do
// not wait.
//
// fn therefore commits by its fourth attempt, with two exceptions: that attempt does not protect an
// iterator that lacks a bound, and a writer that arrived earlier may write a key that fn had not
// read before. After such a conflict, the fifth attempt waits for all earlier transactions with
// priority, and protects the whole range of every iterator. Priority does not prevent the conflict
// with a key that expires after fn has read it. After ten such attempts, UpdateContext returns
// [ErrConflict]; find the keys with [DB.View], and update only those.
//
// Priority expires after 100 ms plus four times the duration of the second attempt, so fn may
// itself write or run transactions without a deadlock. If an attempt outlasts its priority and
// conflicts, the next one gets twice as long. After four such attempts, fn continues without
// priority, and UpdateContext returns [ErrConflict] after 1,000 conflicts.
//
// If ctx ends before an attempt or while waiting for another transaction, UpdateContext returns the
// error of ctx. ctx also limits throttling, as in [DB.ApplyContext].
func (db *DB) UpdateContext(ctx context.Context, d Durability, fn func(*Txn) error) error {
	u := update{db: db, ctx: ctx, fn: fn}
	for {
		end, retry, err := u.attempt()
		if err == nil {
			return end.await(db, d)
		}
		if !retry {
			return err
		}
	}
}

// update is the state of an UpdateContext call.
type update struct {
	db       *DB
	ctx      context.Context
	fn       func(*Txn) error
	retries  txn.Retries
	expiries int // failed attempts during which a key that they had read has expired
}

// maxExpiries ends an update that reads so many expiring keys that one always expires. Its priority
// cannot help it, and would block other writers during every attempt.
const maxExpiries = 10

// attempt runs and commits the transaction once. It releases the snapshot and the priority before
// the caller waits for the WAL, so that conflicting transactions can share a sync.
func (u *update) attempt() (end commitEnd, retry bool, err error) {
	if err := u.ctx.Err(); err != nil {
		return end, false, err
	}

	var p *txn.Priority
	if u.retries.Scope() != txn.NoKeys { // it has conflicted often enough to get priority
		if p, err = u.db.txns.arbiter.Acquire(u.ctx, u.db.done, &u.retries); err != nil {
			return end, false, err
		}
		defer p.Release()
		u.db.awaitCommits() // those that did not see the priority must be in the snapshot
	}

	var began time.Time
	if u.retries.Conflicts > 0 { // reading the clock is a noticeable part of a short transaction
		began = time.Now()
	}

	t, err := u.db.Begin(true)
	if err != nil {
		return end, false, err
	}
	defer t.Discard()

	t.managed = true
	t.priority = p
	t.isRetry = u.retries.Conflicts > 0
	t.protectsReads = u.retries.Scope() == txn.CurrentKeys
	if err := u.fn(t); err != nil {
		return end, false, err
	}
	if end, err = t.commit(u.ctx); err != ErrConflict {
		return end, false, err
	}

	if t.valid.hasEnded(u.db.expiry.now()) {
		u.expiries++
	}

	// The priority of the next attempt covers what this one has read and written.
	u.retries.Reads = &t.sets.reads
	u.retries.Writes = txn.WritesOf(t.sets.writes.Writes())
	t.sets = nil // other goroutines will read them, so they are not reused
	var took time.Duration
	if !began.IsZero() {
		took = time.Since(began)
	}
	mayRetry := u.retries.Conflict(took, p)
	return end, mayRetry && u.expiries < maxExpiries, err
}

// View runs fn in a read-only transaction and returns its error. fn runs once, because a read-only
// transaction cannot conflict. Like [DB.Get], it can see writes that are not durable yet. To wait
// until they are, use [DB.Update] instead. View returns [ErrIterOpen] if fn succeeds but leaves an
// iterator open.
func (db *DB) View(fn func(*Txn) error) error {
	t, err := db.Begin(false)
	if err != nil {
		return err
	}
	defer t.Discard()
	t.managed = true
	if err := fn(t); err != nil {
		return err
	}
	return t.checkEnd()
}

// Begin starts a transaction, which the caller must end with [Txn.Commit] or [Txn.Discard]. Prefer
// [DB.Update] and [DB.View]: a transaction from Begin is not retried and never gets priority.
func (db *DB) Begin(writable bool) (*Txn, error) {
	if writable && db.opts.ReadOnly {
		return nil, db.failure.Load().err
	}

	t := &Txn{snap: Snapshot{db: db}}
	db.mu.Lock()
	if db.closing {
		db.mu.Unlock()
		return nil, ErrClosed
	}

	db.expiry.pinLocked(&t.snap)
	t.snap.registerLocked(db.published.Seq())
	t.checked = db.txns.recent
	db.txns.open++
	db.mu.Unlock()

	if writable {
		t.snap.time.valid = &t.valid
		t.sets, _ = db.txns.sets.Get().(*txnSets)
		if t.sets == nil {
			t.sets = new(txnSets)
		}
	}
	return t, nil
}

// checkOpen returns an error if the transaction has ended or the DB is closed.
func (t *Txn) checkOpen() error {
	switch {
	case t.snap.closed.Load():
		return ErrTxnDone
	case t.snap.db.state.Load() == nil:
		return ErrClosed
	}
	return nil
}

// write runs a method of the write set.
func (t *Txn) write(method func(*overlay.Batch) error) error {
	if err := t.checkOpen(); err != nil {
		return err
	}
	if t.sets == nil {
		return ErrTxnReadOnly
	}
	err := method(&t.sets.writes)
	if _, tooLarge := err.(*BatchSizeError); tooLarge {
		return fmt.Errorf("%w: %w", ErrTxnTooLarge, err)
	}
	return err
}

// Put sets the value of key, copying both. It returns a [*KeySizeError], a [*ValueSizeError] or
// [ErrTxnTooLarge] if a limit would be exceeded.
func (t *Txn) Put(key, value []byte) error {
	return t.write(func(b *overlay.Batch) error { return b.Put(key, value) })
}

// PutExpiring is like Put, but the key is deleted at the given time; see [DB.PutExpiring]. The
// transaction itself sees the key regardless of that time.
func (t *Txn) PutExpiring(key, value []byte, expires time.Time) error {
	return t.write(func(b *overlay.Batch) error { return b.PutExpiring(key, value, expires) })
}

// Delete removes key if it exists. It returns the same errors as Put.
func (t *Txn) Delete(key []byte) error {
	return t.write(func(b *overlay.Batch) error { return b.Delete(key) })
}

// DeleteRange removes all keys that are in [lower, upper) when the transaction commits, except
// those that it puts later. A nil bound is unbounded. It returns the same errors as Put, and a
// [*RangeError] if upper is less than lower, or empty but not nil.
func (t *Txn) DeleteRange(lower, upper []byte) error {
	return t.write(func(b *overlay.Batch) error { return b.DeleteRange(lower, upper) })
}

// AllowWhenFull lets the transaction commit while the database rejects new data with [ErrDiskFull].
// See [kv.Batch.AllowWhenFull]. It does nothing if the transaction is read-only or has ended.
func (t *Txn) AllowWhenFull() {
	if t.sets != nil {
		t.sets.writes.Writes().AllowWhenFull()
	}
}

// Get returns a copy of the value of key, or [ErrNotFound].
func (t *Txn) Get(key []byte) ([]byte, error) { return t.GetTo(nil, key) }

// GetTo appends the value of key to dst and returns the result. On error it returns dst unchanged.
func (t *Txn) GetTo(dst, key []byte) ([]byte, error) { return t.get(dst, key, sstable.NoLimit) }

func (t *Txn) get(dst, key []byte, limit int) ([]byte, error) {
	if err := t.checkOpen(); err != nil {
		return dst, err
	}

	if t.sets != nil {
		if value, deleted, written := t.sets.writes.Get(key); deleted {
			return dst, ErrNotFound
		} else if written {
			return nonNil(append(dst, value...)), nil
		}
		if err := t.sets.reads.AddKey(key); err != nil {
			return dst, err
		}
		if t.protectsReads {
			t.protect(key, append(slices.Clip(key), 0)) // the range holds only key
		}
	}

	return t.snap.getTo(dst, key, limit)
}

// Has reports whether key exists.
func (t *Txn) Has(key []byte) (bool, error) { return exists(t.get(nil, key, existenceOnly)) }

// NewIter returns an iterator over the snapshot and the writes that the transaction has made so
// far. The transaction may write while the iterator is open, but the iterator does not see those
// writes. It must be closed before the transaction commits.
func (t *Txn) NewIter(o IterOptions) *Iter {
	if err := t.checkOpen(); err != nil {
		return &Iter{err: err}
	}

	if t.protectsReads {
		bounds := cursor{lower: slices.Clone(o.Lower), upper: slices.Clone(o.Upper)}
		bounds.narrowToPrefix(o.Prefix)
		t.protect(bounds.lower, bounds.upper)
	}

	it := t.snap.NewIter(o)
	if t.sets != nil {
		it = overlayIter(t.snap.db, it, o, &t.sets.writes, &t.sets.reads)
	}
	if len(t.iters) == cap(t.iters) { // pruning only then takes amortized constant time
		t.iters = slices.DeleteFunc(t.iters, func(it *Iter) bool { return !it.isOpen() })
		t.iters = slices.Grow(t.iters, len(t.iters))
	}
	t.iters = append(t.iters, it)
	return it
}

func (it *Iter) isOpen() bool { return it.c != nil }

// checkEnd returns the reason why the transaction cannot end successfully, if there is one.
func (t *Txn) checkEnd() error {
	if t.snap.closed.Load() {
		return ErrTxnDone
	}
	if slices.ContainsFunc(t.iters, (*Iter).isOpen) {
		return ErrIterOpen
	}
	return nil
}

// Commit ends a transaction from [DB.Begin], whatever its result. It returns nil once the writes,
// and everything that the transaction has read, have the durability d. For a read-only transaction
// it only ends the transaction. A transaction without writes never conflicts.
//
// Commit returns [ErrConflict], [ErrIterOpen], an error from reading the SSTables written since the
// transaction began, or one of the errors of [DB.Put]. Unless the error matches [ErrInDoubt],
// nothing was written. Commit waits for transactions that have priority (see [DB.UpdateContext]).
// Rarely, it reports a conflict because it waited for too many of them, or because writers kept
// filling memtables faster than it could validate its reads.
func (t *Txn) Commit(d Durability) error {
	if t.managed && !t.snap.closed.Load() {
		return errTxnManaged
	}
	writable := t.sets != nil
	end, err := t.commit(context.Background())
	t.Discard()
	if err != nil || !writable {
		return err
	}
	return end.await(t.snap.db, d)
}

// Discard ends the transaction without writing, and closes its iterators, which then report
// [ErrTxnDone]. It does nothing if the transaction has ended, so it can be deferred.
func (t *Txn) Discard() {
	if t.snap.closed.Swap(true) {
		return
	}

	for _, it := range t.iters {
		if it.isOpen() && it.Close() == nil {
			it.err = ErrTxnDone
		}
	}

	db := t.snap.db
	s := t.sets
	db.mu.Lock()
	t.snap.unregisterLocked()
	db.expiry.unpinLocked(&t.snap)
	db.txns.open--
	if t.checked.seq >= db.txns.recent.seq {
		db.txns.recent = t.checked
	}
	db.mu.Unlock()

	if s != nil && s.writes.Writes().Bytes()+s.reads.Size() <= batchKeepBytes {
		s.writes.Reset()
		s.reads.Reset()
		db.txns.sets.Put(s)
	}
	t.sets = nil
	t.iters = nil
}

// commitEnd is the WAL position after a commit. log is nil if the transaction wrote nothing.
type commitEnd struct {
	log *wal.Writer
	pos wal.Pos
}

// await returns when the commit and all earlier ones have the durability d.
func (e commitEnd) await(db *DB, d Durability) error {
	if e.log == nil {
		return db.walFlusher.awaitAll(d)
	}
	return db.walFlusher.await(e.log, e.pos, d)
}

// commit validates the reads and makes the writes visible. A transaction that writes is serialized
// at its commit, and any other at its snapshot.
func (t *Txn) commit(ctx context.Context) (end commitEnd, err error) {
	if err := t.checkEnd(); err != nil || t.sets == nil || t.sets.writes.Writes().Len() == 0 {
		return end, err
	}

	db := t.snap.db
	b := t.sets.writes.Writes()
	t.sets.reads.Sort()
	limit, err := db.disk.admit(ctx, kv.ContentOf(b))
	if err != nil {
		return end, err
	}

	if db.pace.delays(b) && !t.isRetry {
		if err := db.pace.wait(ctx, b.Bytes()); err != nil {
			return end, err
		}
	}

	w := prepareBatch(b)
	if w.Ranges > 0 || w.HasExpiring {
		if err := db.enableFormats(&w); err != nil {
			return end, err
		}
	}

	if err := t.lockValidated(ctx); err != nil {
		return end, err
	}
	if t.valid.hasEnded(db.expiry.now()) { // expiry counts as a write
		db.commit.Unlock()
		return end, ErrConflict
	}
	end.log, end.pos, err = db.commitLocked(&w, limit)
	return end, err
}

// Validation either scans the memtable entries since a mark (a position in the order of commits;
// see commitMark), or searches the tree for each read (see changeSearch). It works in rounds; see
// lockValidated.
const (
	// lockedScanEntries is the number of entries that may be scanned under the commit lock. After
	// unlockedRounds, the writers are evidently faster than the scan, and the limit is lifted.
	lockedScanEntries = 128
	unlockedRounds    = 4
	// firstScanEntries is the number of entries above which the first round searches instead.
	firstScanEntries = 4096
	// A rotation of the memtable forces another round. After maxRounds, validation gives up.
	maxRounds = 32
)

// lockValidated acquires the commit lock at a moment when no write since the snapshot conflicts
// with the reads. On error it does not hold the lock.
//
// Each round notes the current mark under the lock, and validates up to that mark without it. The
// last round validates the remainder under the lock. That is allowed only if the remainder is in
// the active memtable, so it waits neither for the disk nor for an ingestion.
func (t *Txn) lockValidated(ctx context.Context) error {
	db := t.snap.db
	for round, waits := 0, 0; round < maxRounds; {
		db.commit.Acquire()
		if f := db.failure.Load(); f != nil {
			db.commit.Unlock()
			return db.disk.failed(f)
		}

		if p := db.blockingPriority(t.sets.writes.Writes(), t.priority); p != nil {
			db.commit.Unlock()
			// One priority after another could starve this transaction. Under Update it gives up
			// after one wait, because its retries then get a priority of their own.
			if (waits > 0 && t.managed) || waits == maxRounds {
				return ErrConflict
			}
			if err := p.Wait(ctx, db.done); err != nil {
				return err
			}
			waits++
			continue
		}

		now := db.commit.mem.markAt(db.commit.lastSeq)
		switch {
		case t.sets.reads.Empty(): // nothing can conflict
			return nil
		case now.seq == t.snap.seq || now.seq == t.checked.seq: // no write is left to validate
			t.checked = now
			return nil
		case now.continues(t.checked) &&
			(now.entries-t.checked.entries <= lockedScanEntries || round >= unlockedRounds):
			// This is the last round: scan the remaining writes under the lock.
			db.published.Wait(now.seq)
			err := t.validate(db.state.Load(), now, true)
			if err != nil {
				db.commit.Unlock()
			}
			return err
		}
		db.commit.Unlock()

		if err := t.validateUnlocked(now, round); err != nil {
			return err
		}
		round++
	}

	return ErrConflict
}

// validateUnlocked is a round of validation without the commit lock.
func (t *Txn) validateUnlocked(now commitMark, round int) error {
	db := t.snap.db
	if err := db.beginCall(); err != nil {
		return err
	}
	defer db.endCall()

	db.published.Wait(now.seq)
	s := db.acquireState() // after the wait, so that it has every write up to now
	defer db.releaseState(s)

	canScan := now.continues(t.checked) && s.mem == now.mem
	prefersScan := now.entries-t.checked.entries <= firstScanEntries || round > 0
	return t.validate(s, now, canScan && prefersScan)
}

// validate advances t.checked to now, and returns ErrConflict if a write in between affects the
// reads. s must contain all writes up to now. If scan is set, validate scans the memtable entries
// between the two marks, which requires now.continues(t.checked). Otherwise it searches the tree.
func (t *Txn) validate(s *readState, now commitMark, scan bool) (err error) {
	search := changeSearch{&t.snap, &t.sets.reads}
	from := t.checked
	after := max(from.seq, t.snap.seq)
	// Range tombstones need a search only if any have been committed since the previous one.
	found := s.rangeWrites != t.rangeWrites && search.inRanges(s, after)
	t.checked = now
	t.rangeWrites = s.rangeWrites

	switch {
	case found: // a range tombstone conflicts, so the entries need no search
	case scan:
		found = now.mem.hasConflict(from.offset, now.offset, t.snap.seq, search.reads)
	default:
		found, err = search.inEntries(s, after, now.seq)
	}

	if found {
		return ErrConflict
	}
	return err
}
