package lsm

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"kvd/lsm/internal/memindex"
	"kvd/lsm/internal/txn"
	"kvd/lsm/kv"
	"kvd/sstable"
	"kvd/wal"
)

// Apply commits a batch atomically: either all of its writes become visible and durable, or none
// do. The batch may be reused afterward. An empty batch changes nothing, but with [Sync] it waits
// until all earlier writes are durable. Apply returns the same errors as [DB.Put].
//
// A commit holds a lock only to reserve its sequence numbers, memtable space and position in the
// WAL buffer. It performs no I/O under the lock unless the memtable is full. Concurrent commits
// fill the memtable in parallel, become visible in sequence order, and share WAL writes and syncs.
func (db *DB) Apply(b *Batch, d Durability) error {
	return db.ApplyContext(context.Background(), b, d)
}

// ApplyContext is like [DB.Apply], but ctx limits how long the write may be throttled. If the
// throttling delay would not end at least 25 ms before the deadline of ctx, ApplyContext returns
// [ErrTooLate] immediately. If ctx ends during the delay, it returns ErrTooLate within 20 ms. In
// both cases nothing is written. The same applies if ctx ends while the write waits for a
// transaction that has priority (see [DB.UpdateContext]). After that, the write proceeds regardless
// of ctx.
func (db *DB) ApplyContext(ctx context.Context, b *Batch, d Durability) error {
	if b.Err() != nil {
		return b.Err()
	}
	if b.Len() == 0 {
		return db.walFlusher.awaitAll(d)
	}

	// A full or stalled disk may reject the batch (see diskManager), and flushes or compactions
	// that have fallen behind may delay it (see pacer). limit is the size up to which the memtable
	// may grow without another check of the disk space.
	limit, err := db.disk.admit(ctx, kv.ContentOf(b))
	if err != nil {
		return err
	}

	if db.pace.delays(b) {
		if err := db.pace.wait(ctx, b.Bytes()); err != nil {
			return err
		}
	}

	w := prepareBatch(b)
	if w.Ranges > 0 || w.HasExpiring {
		// Older releases cannot read these kinds of writes, so the format must be raised first.
		if err := db.enableFormats(&w); err != nil {
			return err
		}
	}

	db.commit.Acquire()
	// A transaction that has conflicted repeatedly may have priority over these keys; see
	// txn_priority.go. On error, yieldToPriority has released the commit lock.
	if !db.txns.arbiter.IsIdle() {
		switch err := db.yieldToPriority(ctx, txn.WritesOf(b)); {
		case err == ErrClosed:
			return err
		case err != nil:
			return fmt.Errorf("%w: a transaction has priority: %w", ErrTooLate, err)
		}
	}

	if f := db.failure.Load(); f != nil {
		db.commit.Unlock()
		return db.disk.failed(f)
	}

	log, pos, err := db.commitLocked(&w, limit)
	if err != nil {
		return err
	}
	return db.walFlusher.await(log, pos, d)
}

// TryApply is like [DB.Apply] with [NoSync], but never waits for disk I/O. If done is true, err is
// the result of Apply. If done is false, nothing was written. TryApply returns false:
//
//   - while writes are throttled, or are waiting for a flush, a new memtable or the WAL;
//   - while the disk is full or stalled, and when its free space must be checked;
//   - for a batch that is larger than 8 MiB or contains a DeleteRange or a PutExpiring;
//   - while a transaction has priority over one of its keys;
//   - sometimes, when other commits are in progress.
//
// Like every commit, TryApply waits for earlier commits to finish their memtable inserts. To make
// its writes durable, apply an empty batch with [Sync].
func (h Hooks) TryApply(b *Batch) (done bool, err error) {
	db := h.db
	if b.Err() != nil || b.Len() == 0 {
		return true, db.Apply(b, NoSync)
	}

	// A batch that would need disk.admit (see isRoutine in disk.go), throttling or a newer format
	// might wait, so it is left to Apply.
	space := db.disk.State()
	c := kv.ContentOf(b)
	if db.pace.active() || c.Ranges > 0 || c.HasExpiring || !isRoutine(space, c) {
		return false, nil
	}

	w := prepareBatch(b)
	if !db.commit.TryAcquire() {
		return false, nil
	}
	if f := db.failure.Load(); f != nil {
		db.commit.Unlock()
		return true, db.disk.failed(f)
	}
	if db.wal.Load().Buffered()+b.Bytes() > walStallBytes || db.blockingPriority(b, nil) != nil ||
		!db.commit.mem.staysWithin(&w, space.WriteLimit) {
		db.commit.Unlock()
		return false, nil
	}

	at, links, ok := db.commit.mem.reserve(&w)
	if !ok {
		db.commit.Unlock()
		return false, nil
	}
	log, pos := db.commitReserved(&w, at, links)
	return true, db.walFlusher.await(log, pos, NoSync)
}

// commitLocked commits a batch that may fill the memtable up to limit without another check of the
// disk space. The caller holds the commit lock, which commitLocked releases.
func (db *DB) commitLocked(w *preparedBatch, limit int64) (*wal.Writer, wal.Pos, error) {
	if !db.commit.mem.staysWithin(w, limit) {
		if err := db.ensureCapacity(w); err != nil {
			db.commit.Unlock()
			return nil, 0, err
		}
	}
	at, links, _ := db.commit.mem.reserve(w)
	log, pos := db.commitReserved(w, at, links)
	return log, pos, nil
}

// ensureCapacity checks the disk space, and makes sure that w fits in the active memtable. The
// caller holds the commit lock.
func (db *DB) ensureCapacity(w *preparedBatch) error {
	mem := db.commit.mem
	s := db.disk.Grant(mem.used + mem.bytesOf(w))
	if w.IsNewData() {
		// The disk reserve covers one memtable. The part of a larger batch beyond that needs space
		// twice: in the WAL and in an SSTable.
		excess := 2 * max(int64(len(w.Record))-s.MemtableBytes, 0)
		if err := db.disk.Admit(s, excess); err != nil {
			signal(db.disk.wake)
			return err
		}
	}
	// An empty memtable takes the batch even beyond the limit, because a new one would be no
	// emptier.
	if mem.staysWithin(w, s.WriteLimit) || (mem.entries == 0 && mem.fits(w)) {
		return nil
	}
	return db.rotate(w.nodeBytes, w.Count)
}

// commitReserved commits a batch whose memtable space is reserved at word offset at, and returns
// the WAL and the position to wait for. The caller holds the commit lock, which commitReserved
// releases before it inserts the entries. at and links are the results of memtable.reserve; links
// says whether the entries must also be linked into the skip list.
func (db *DB) commitReserved(w *preparedBatch, at uint32, links bool) (*wal.Writer, wal.Pos) {
	mem := db.commit.mem
	log := db.wal.Load()
	if !mem.index.HasCapacity(mem.entries) {
		// The hash index cannot grow during an insert, so wait for those of all earlier commits.
		db.published.Wait(db.commit.lastSeq)
		mem.index.Grow(mem.entries)
	}
	first := db.commit.lastSeq + 1
	last := db.commit.lastSeq + sstable.Seq(w.Count)
	db.commit.lastSeq = last
	mem.lastSeq = last
	w.seal(first)
	pos := log.Append(w.Record)
	db.commit.Unlock()

	// Insert the entries, and then publish their sequence numbers, which makes them visible. Scans
	// skip the key ranges in db.spans as empty, so the new keys must leave those ranges first.
	mem.apply(w, at, links, first)
	if w.Ranges > 0 {
		db.ranges.add(w.Record, first)
	}
	db.spans.put(w.Record, last)
	db.published.Publish(first, last)
	if w.Ranges > 0 {
		db.spans.recordDeleted(w.Record, last)
	}
	db.writeIdle.noticeWrite()
	return log, pos
}

// The arena pool must cover the active memtable, the frozen ones and two that await the cleaner,
// which frees flushed memtables (see readState). Otherwise this constant does not compile.
const _ = uint(memindex.MaxArenas - (3 + maxFrozen))

// rotate freezes the active memtable and starts a new one, with a new WAL segment and with space
// for at least nodeBytes and entries. It stalls if too many memtables await a flush or the cleaner.
// The caller holds the commit lock.
func (db *DB) rotate(nodeBytes int64, entries uint32) error {
	db.commit.mem.full.Store(true)
	db.stallWrites()
	if f := db.failure.Load(); f != nil {
		return f.err
	}

	next, err := db.segments.Take()
	if err != nil {
		return db.failTransient("create a WAL segment", err)
	}

	mem, err := db.newMemtable(nodeBytes, uint64(entries))
	if err != nil {
		db.segments.PutBack(next)
		return db.failTransient("allocate a memtable", err)
	}

	mem.segment = next.Num
	mem.start = db.wal.Load().Rotate(next.File, next.Header)
	db.freeze(mem)
	return nil
}

// freeze makes next the active memtable and queues the previous one for flushing. The caller holds
// the commit lock.
func (db *DB) freeze(next *memtable) {
	db.commit.mem.full.Store(true)
	db.mu.Lock()
	db.commit.mem.next = next
	db.commit.mem.isFrozen = true
	db.commit.mem.end = next.start
	db.commit.mem.wasQueued = len(db.frozen) > 0
	db.frozen = append(db.frozen, db.commit.mem)
	db.commit.mem = next
	db.setStateLocked(next, db.frozen, db.state.Load().version)
	db.pace.updateLocked()
	db.mu.Unlock()
	db.trimmer.schedule()
}

// newMemtable returns an empty memtable with space for at least the given node bytes and entries.
func (db *DB) newMemtable(bytes int64, entries uint64) (*memtable, error) {
	a, err := db.arenas.Get(bytes+memindex.FirstOffset*8, entries)
	if err != nil {
		return nil, err
	}
	m := &memtable{base: db.commit.lastSeq}
	var prefix []byte
	if p := db.keyPrefix.Load(); p != nil {
		prefix = *p
	}
	m.init(a, prefix, max(entries, db.commit.mem.entries)) // steady writes never wait for growth
	m.mark.initNew(db)
	return m, nil
}

// failure is the reason that writes are rejected.
type failure struct {
	err       error
	transient bool // no data is lost, and flushLoop retries until writes can resume
}

// fail rejects further writes after an error of the WAL or the manifest, and returns the error for
// writers. A full disk is transient. Any other error is permanent: after a failed write or sync the
// contents of the file are unknown, and a later successful sync says nothing about the earlier data
// (Rebello et al., Can Applications Recover from fsync Failures?, ATC 2020).
func (db *DB) fail(doing string, err error) error {
	return db.rejectWrites(doing, err, diskFull(err))
}

// failTransient is like fail, for operations that can be retried after any error because the
// memtables and the WAL still hold all data: creating an SSTable, a WAL segment or a memtable.
func (db *DB) failTransient(doing string, err error) error {
	return db.rejectWrites(doing, err, true)
}

// rejectWrites records a failure and returns the error that writers get from now on.
func (db *DB) rejectWrites(doing string, err error, transient bool) error {
	if errors.Is(err, ErrClosed) {
		return err
	}

	f := &failure{transient: transient}
	kind := ErrReadOnly
	switch {
	case diskFull(err):
		kind = ErrDiskFull
		db.disk.Release(err) // some file systems report the lack of space only to a sync
	case transient:
		kind = ErrSuspended
	}

	f.err = fmt.Errorf("%w: cannot %s: %w", kind, doing, err)
	for {
		old := db.failure.Load()
		if old != nil && (!old.transient || f.transient) {
			return old.err // keep the first failure, unless it is transient and f is not
		}
		if db.failure.CompareAndSwap(old, f) {
			break
		}
	}

	db.log.Error("rejecting writes", "error", f.err, "for_now", f.transient)
	db.observeRejections()
	db.mu.Lock()
	db.work.Broadcast()
	db.mu.Unlock()
	return f.err
}

// walFlusher gives committed WAL records their durability. Sync and Async commits wait for it. Its
// goroutine writes the records of NoSync commits to the operating system within walFlushDelay.
type walFlusher struct {
	db   *DB
	wake chan struct{} // signaled when records are buffered
	full chan struct{} // signaled when more than walFlushBytes are buffered
	done chan struct{}
	once sync.Once
}

const (
	walFlushDelay = 5 * time.Millisecond
	walFlushBytes = 512 << 10 // above this, the buffer is written without delay
	walStallBytes = 8 << 20   // above this, the committing goroutine writes the buffer itself
)

func (w *walFlusher) init(db *DB) {
	w.db = db
	w.wake = make(chan struct{}, 1)
	w.full = make(chan struct{}, 1)
	w.done = make(chan struct{})
}

// await returns when the WAL up to pos has the durability d.
func (w *walFlusher) await(log *wal.Writer, pos wal.Pos, d Durability) error {
	var err error
	switch d {
	case Sync:
		err = log.Sync(pos)
	case Async:
		err = log.Write(pos)
	default:
		if buffered := log.Buffered(); buffered > walStallBytes || pos == wal.NoPos {
			err = log.Write(pos) // NoPos means that the WAL has failed and rejected the record
		} else {
			w.notice(buffered)
		}
	}

	if err != nil {
		return fmt.Errorf("%w: %w", ErrInDoubt, w.db.fail("write the WAL", err))
	}
	return nil
}

// awaitAll returns when all earlier writes have the durability d.
func (w *walFlusher) awaitAll(d Durability) error {
	// Load the WAL before the failure. A WAL that replaces a failed one is empty, and therefore
	// fully synced, before the earlier writes are durable.
	log := w.db.wal.Load()
	f := w.db.failure.Load()
	switch {
	case f == nil && d == NoSync:
		return nil
	case f == nil:
		// A sync would wait for the stalled disk, which the program has asked to avoid.
		if stall := w.db.disk.State().Stall.Err; stall != nil && w.db.opts.RejectWhenStalled &&
			log.Durable() < log.End() {
			return fmt.Errorf("%w: %w", ErrInDoubt, stall) // the earlier writes were applied
		}
		return w.await(log, log.End(), d)
	case d == NoSync || !f.transient:
		return f.err
	}

	// The failure is transient, so a sync of the earlier writes may still be possible.
	log = w.intactLog()
	if log == nil {
		return f.err
	}
	return w.await(log, log.End(), d)
}

// intactLog returns the WAL if syncing it makes all writes durable even though new writes are
// rejected. That requires that the WAL has not failed and has not replaced a failed WAL whose
// entries are still unflushed, in which case commit.unproven is set (see db.go). Otherwise it
// returns nil.
func (w *walFlusher) intactLog() *wal.Writer {
	w.db.commit.Lock()
	defer w.db.commit.Unlock()
	if log := w.db.wal.Load(); w.db.commit.unproven == nil && log.Err() == nil {
		return log
	}
	return nil
}

// notice wakes loop after a NoSync commit. buffered is the number of bytes in the WAL buffer.
func (w *walFlusher) notice(buffered int) {
	signal(w.wake)
	if buffered > walFlushBytes {
		signal(w.full)
	}
}

// signal puts a token in c unless there is one. It checks the length first, which takes no lock.
func signal(c chan struct{}) {
	if len(c) == 0 {
		select {
		case c <- struct{}{}:
		default:
		}
	}
}

func (w *walFlusher) stop() { w.once.Do(func() { close(w.done) }) }

// loop is the goroutine of walFlusher.
func (w *walFlusher) loop() {
	defer w.db.loops.Done()
	timer := time.NewTimer(walFlushDelay)
	for {
		select {
		case <-w.done:
			return
		case <-w.wake:
		}

		timer.Reset(walFlushDelay)
		select {
		case <-w.done:
			return
		case <-timer.C:
		case <-w.full:
		}

		log := w.db.wal.Load()
		if err := log.Write(log.End()); err != nil {
			_ = w.db.fail("write the WAL", err) // writers get the error from db.failure
		}
	}
}
