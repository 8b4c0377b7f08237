package lsm

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"kvd/compaction"
	"kvd/lsm/internal/manifest"
	"kvd/lsm/internal/rangedel"
	"kvd/lsm/internal/walfile"
	"kvd/lsm/procs"
	"kvd/sstable"
	"kvd/wal"
)

// flushYieldBytes is how many bytes a flush processes before it yields the processor. The scheduler
// would preempt it only after 10 ms, which would show in read latency. procs.Yielder keeps
// goroutines that never yield from starving the flush.
const flushYieldBytes = 64 << 10

// retryMin and retryMax bound the pause between attempts while the disk is full.
const (
	retryMin = 50 * time.Millisecond
	retryMax = time.Second
)

// flushLoop writes frozen memtables, which take no more writes, to SSTables, oldest first. These go
// to level 0, except for appended keys; see appendedAfter. After a transient failure, such as a
// full disk, flushLoop retries until writes can resume.
func (db *DB) flushLoop() {
	defer db.loops.Done()
	pause := retryMin
	for db.awaitFlush() {
		var err error
		if f := db.failure.Load(); f != nil && f.transient {
			err = db.resumeWrites()
		} else {
			err = db.flushAndPrepare()
		}

		if err == nil {
			pause = retryMin
			continue
		}

		// If the memtable has lost entries, a retry cannot find them, so that failure is permanent.
		// The WAL still has them.
		isTransient := !errors.Is(err, errEntriesLost)
		_ = db.rejectWrites("flush a memtable", err, isTransient)
		select {
		case <-db.done:
		case <-time.After(pause):
		}
		pause = min(2*pause, retryMax)
	}
}

// awaitFlush blocks until flushLoop has work. It returns false when the DB is closing.
func (db *DB) awaitFlush() bool {
	db.mu.Lock()
	defer db.mu.Unlock()
	for {
		f := db.failure.Load()
		if db.closing {
			return false
		}
		mustResume := f != nil && f.transient
		mustFlush := f == nil && len(db.frozen) > 0
		if mustResume || mustFlush {
			return true
		}
		db.work.Wait()
	}
}

// flushAndPrepare runs flushOldest and concurrently prepares WAL segments for the next memtables.
// Creating a segment takes three syncs, which on a busy disk take as long as a flush, so doing one
// after the other would stall writers. If preparing fails, the commit that needs the segment tries
// again and reports the error.
func (db *DB) flushAndPrepare() error {
	var preparing sync.WaitGroup
	preparing.Go(func() {
		if err := db.segments.Prepare(walfile.ReadyTarget); err != nil {
			db.log.Warn("cannot prepare a WAL segment", "error", err)
		}
	})
	defer preparing.Wait()
	return db.flushOldest()
}

// flushOldest writes the oldest frozen memtable to an SSTable, installs it and retires the
// memtable's WAL segment.
func (db *DB) flushOldest() error {
	procs.Begin()
	defer procs.End()

	db.mu.Lock()
	if len(db.frozen) == 0 {
		db.mu.Unlock()
		return nil
	}
	m := db.frozen[0]
	began := time.Now()
	db.pace.flushBegan = began
	db.mu.Unlock()

	// Recycling a WAL segment whose records are mostly unsynced would cause needless disk writes;
	// see isMostlyUnsynced.
	if m.isMostlyUnsynced(db.wal.Load().Durable()) {
		db.segments.PreventReuse(m.segment)
	}

	db.published.Wait(m.lastSeq) // until all reserved entries are inserted

	// Write the SSTable, and install it with an edit that makes the WAL segment of m obsolete.
	isLarge := 2*m.used > int64(len(m.arena.Bytes)) // m is over half full; for the estimates below
	e := &manifest.Edit{LogSegment: m.next.segment, LogStart: m.next.start, LastSeq: m.lastSeq}
	s := db.acquireTables() // this goroutine has installed all older memtables
	added, err := db.writeMemtable(m, s.version)
	insertShare := 1.0 // the fraction of the bytes whose keys are new
	if len(added) > 0 {
		insertShare = estimateInsertShare(db.sortMemtable(m, m.lastSeq, nil), s.version)
	}
	db.releaseState(s)
	if err != nil {
		return err
	}

	e.Added = added
	e.Deleted = db.state.Load().ranges.Within(m.base, m.lastSeq)
	if err := db.install(e, m); err != nil {
		return err
	}

	// Update the estimates that control throttling (db.pace, write_stall.go), the compactions of
	// idle periods (db.writeIdle, idle.go) and those during bulk writes (db.bulk, compact_bulk.go).
	event := Event{Kind: EventFlush, Duration: time.Since(began)}
	db.mu.Lock()
	raw := uint64(0)
	for _, a := range added {
		event.BytesWritten += a.Meta.Bytes
		if a.Level != ValueLevel {
			raw += a.Meta.RawBytes + a.Meta.ReferencedBytes
		}
	}
	db.writeIdle.account.NoteOutput(event.BytesWritten, false) // not the output of an idle job
	db.counters.flushed.Add(event.BytesWritten)
	db.pace.space.overwriteShare = 1 - insertShare
	// The time of a small flush is mostly syncs, which would distort the rate.
	if isLarge && len(added) > 0 {
		db.pace.flushedLocked(raw, time.Since(began))
		if added[len(added)-1].Level == compaction.NumLevels-1 {
			insertShare = 0 // the new keys have bypassed level 0
		}
		db.bulk.flushedLocked(added[0].Meta, insertShare)
	}
	db.pace.updateLocked()
	db.mu.Unlock()

	db.events.emit(event)
	db.retireSegments(m.segment)
	return nil
}

// A segment with at most minUnsyncedBytes of unsynced records is recycled, because syncing them is
// cheap.
const minUnsyncedBytes = 1 << 20

// isMostlyUnsynced reports whether most of the WAL records of the frozen memtable m come after
// durable. Recycling their segment would write them to the disk, because its new header is synced.
// If the file is deleted instead, they usually never leave the page cache.
func (m *memtable) isMostlyUnsynced(durable wal.Pos) bool {
	return durable+max((m.end-m.start)/2, minUnsyncedBytes) < m.end
}

// retireSegments recycles or deletes the WAL segments up to number, whose memtables are flushed.
func (db *DB) retireSegments(number uint64) {
	log := db.wal.Load()
	err := log.Release(number)
	if failed := log.Err(); failed != nil && !errors.Is(failed, wal.ErrClosed) {
		// Reject writes now, before a writer gets an in-doubt error.
		_ = db.fail("write the WAL", failed)
	}

	if err == nil {
		err = db.segments.Retire(number)
	}
	if err != nil && !errors.Is(err, wal.ErrClosed) { // Close may have closed the WAL already
		db.log.Warn("cannot recycle a WAL segment", "segment", number, "error", err)
	}

	if db.disk.State().IsLow || db.failure.Load() != nil {
		db.trimLog()
	}
}

// errEntriesLost means that the memory of a memtable is corrupt.
var errEntriesLost = errors.New("memtable entries were lost")

// writeMemtable writes m to durable files (see flushOutput) and returns them, if there is anything
// to write. It drops versions that no reader can see, and tombstones for keys that no SSTable in
// older contains: in a queue workload, such tombstones would make compactions rewrite neighboring
// SSTables for no gain. older must list all SSTables older than m. If it is nil, tombstones are
// kept.
//
// Like a compaction, the flush checks that it read as many entries as were committed, because an
// entry that is lost here is lost permanently.
func (db *DB) writeMemtable(m *memtable, older *version) ([]LevelTable, error) {
	// Collect what decides which entries may be dropped: the open snapshots that tell versions in m
	// apart, the range tombstones that no snapshot precedes, and the time up to which entries have
	// expired for all readers.
	db.mu.Lock()
	snapshots := db.snapshots.Separating(m.base+1, m.lastSeq)
	deleted := db.ranges.stableLocked(m.lastSeq).View()
	expired := db.expiry.horizonLocked()
	ranges := db.ranges.live
	isBriefRun := !db.valueGarbage.hasKeptUpLocked()
	db.mu.Unlock()

	if m.entries == 0 {
		return nil, nil
	}

	// Prepare the output. w.shadow estimates the garbage that the new entries cause in older
	// SSTables; see shadowEstimator. isBriefRun means that the database was opened so recently that
	// it may be closed before background work has collected the garbage in value files. Close then
	// does that work, so w.shadow estimates that garbage too; see value_close.go.
	var yielder procs.Yielder
	it := m.newIter(db.sortMemtable(m, m.lastSeq, &yielder))
	mark := db.dirSync.Mark()
	w, err := db.createTable(db.expectedLevel(it))
	if err != nil {
		return nil, err
	}

	w.shadow.older = cmp.Or(older, db.state.Load().version) // no compaction runs during WAL replay
	w.shadow.isFlush = older != nil
	if isBriefRun && w.shadow.older.hasValueFiles() {
		w.shadow.separated = &separatedCount{older: w.shadow.older}
	}
	w.Clear(deleted.Newest()) // records that these range tombstones have been applied

	// WAL replay, in which older is nil, does not separate values, because otherwise each run of a
	// short-lived program would leave a value file. If m had to wait for an earlier flush, the
	// output may write two value files at once to catch up. The keys after treeEnd get an SSTable
	// of their own; see flushOutput in flush_output.go.
	out := &flushOutput{keys: w, separates: db.opts.SeparateValues && older != nil,
		isBehind: m.wasQueued, cleared: deleted.Newest()}
	if older != nil && db.opts.Tier.Store == nil { // tiering chooses its own boundaries
		out.treeEnd = appendedAfter(it, &older.levels, uint64(db.opts.MemtableBytes)/appendShare)
	}

	read, written, err := copyNewest(out, it, snapshots, expired, deleted, older, &yielder)
	if err == nil && read != m.entries {
		err = fmt.Errorf("%w: found %d of %d", errEntriesLost, read, m.entries)
	}
	if err == nil && w.shadow.separated != nil {
		db.valueGarbage.noteFlush(m, w.shadow.separated, ranges)
	}
	if err != nil || written == 0 {
		out.abort()
		return nil, err
	}

	added, err := out.finish()
	if err == nil {
		err = db.dirSync.Sync(mark)
	}
	if err != nil {
		out.abort()
		return nil, err
	}
	return added, nil
}

// expectedLevel predicts the level in which an SSTable with the given entries will stay, which
// determines its compression. When keys are written in order, the SSTable overlaps no other and is
// moved to the bottom level without being rewritten. For the first SSTable of a database, the
// result is 0.
func (db *DB) expectedLevel(it sstable.Iterator) int {
	levels := &db.state.Load().version.levels
	if !it.First() || (levels.Bottom() == 0 && len(levels[0]) == 0) {
		return 0
	}
	lo := bytes.Clone(it.Key().User)
	if !it.Last() {
		return 0
	}
	for level := range levels {
		if len(levels.Overlaps(level, lo, it.Key().User)) > 0 {
			return 0
		}
	}
	return compaction.NumLevels - 1
}

// A flush writes appended keys separately if they fill 1/appendShare of a memtable.
const appendShare = 4

// appendedAfter returns the last key of the tree if a memtable has entries on both sides of that
// key, and at least minBytes after it. Otherwise it returns nil. A queue or a trimmed log writes
// such memtables: one SSTable for both ends would overlap all the data in between.
func appendedAfter(it sstable.Iterator, l *compaction.Levels, minBytes uint64) (end []byte) {
	for level, tables := range l {
		if level > 0 {
			tables = tables[max(len(tables)-1, 0):]
		}
		for _, t := range tables {
			if bytes.Compare(t.Largest.User, end) > 0 {
				end = t.Largest.User
			}
		}
	}

	if end == nil || !it.First() || bytes.Compare(it.Key().User, end) > 0 {
		return nil
	}

	size := uint64(0)
	for ok := it.SeekGE(append(slices.Clip(end), 0)); ok; ok = it.Next() {
		size += uint64(len(it.Key().User) + len(it.Value()))
		if size >= minBytes {
			return end
		}
	}
	return nil
}

// filterLookBytes is the cost of one bloom filter lookup, counted toward flushYieldBytes.
const filterLookBytes = 256

// copyNewest copies entries from the iterator to w: the newest version of each key, and the newest
// version that each snapshot sees. It drops entries that the range tombstones in deleted cover. It
// also drops a tombstone if no snapshot precedes it and the SSTables in older, which may be nil,
// cannot contain the key. An entry that has expired by horizon counts as a tombstone. copyNewest
// returns the numbers of entries read and written.
func copyNewest(
	w *flushOutput, it sstable.Iterator, snapshots []sstable.Seq, horizon int64,
	deleted rangedel.View, older *version, yielder *procs.Yielder,
) (read, written uint64, err error) {
	// The snapshots divide the sequence numbers into stripes, which are numbered from the oldest.
	// No reader can tell the versions of a key within a stripe apart, so only the newest is kept.
	var user []byte           // the key of the previous entry
	stripe := 0               // its stripe
	credit := flushYieldBytes // bytes until the next yield
	for ok, first := it.First(), true; ok; ok = it.Next() {
		read++
		k := it.Key()
		at, _ := slices.BinarySearch(snapshots, k.Seq()) // the stripe of k
		credit -= len(k.User) + 8
		if credit < 0 {
			credit = flushYieldBytes
			yielder.Yield()
		}

		if !first && at == stripe && bytes.Equal(k.User, user) {
			continue
		}
		user = k.User // no copy is needed: the arena outlives the loop
		stripe = at
		first = false

		if k.Seq() <= deleted.Over(k.User) {
			continue
		}

		value := it.Value()
		if k.Kind() == sstable.KindExpiring {
			k, value = sstable.Expire(k, value, horizon)
		}

		if k.Kind() == sstable.KindDelete {
			value = nil // for a range tombstone, the value was its upper bound
			if at == 0 && older != nil {
				credit -= filterLookBytes
				if older.newestCandidate(k.User, 0) == nil {
					continue
				}
			}
		}

		if err := w.add(k, value); err != nil {
			return read, written, err
		}
		written++
		credit -= len(value)
	}

	return read, written, nil
}

// Flush writes all memtables to SSTables and returns when the SSTables are durable.
func (db *DB) Flush() error { return db.flush(false) }

// flush implements Flush. If renew is set, it rotates even an empty memtable, so that all existing
// WAL segments become obsolete.
func (db *DB) flush(renew bool) error {
	db.commit.Lock()
	last, err := db.freezeForFlush(renew)
	db.commit.Unlock()
	if err != nil {
		return err
	}
	return db.awaitFlushed(last)
}

// freezeForFlush freezes the active memtable unless it is empty and renew is not set. It returns
// the sequence number to pass to awaitFlushed. The caller holds the commit lock.
func (db *DB) freezeForFlush(renew bool) (last sstable.Seq, err error) {
	if f := db.failure.Load(); f != nil {
		return 0, f.err
	}
	if db.commit.mem.entries > 0 || renew {
		err = db.rotate(0, 0) // no batch is waiting, so the new memtable needs no minimum size
	}
	return db.commit.lastSeq, err
}

// awaitFlushed returns when the frozen memtables with writes up to last are flushed.
func (db *DB) awaitFlushed(last sstable.Seq) error {
	db.mu.Lock()
	defer db.mu.Unlock()
	for len(db.frozen) > 0 && db.frozen[0].lastSeq <= last {
		if f := db.failure.Load(); f != nil {
			return f.err
		}
		if db.closing { // Close records its failure only after it has woken the waiters
			return ErrClosed
		}
		db.work.Wait()
	}
	return nil
}

// resumeWrites recovers from a transient failure such as a full disk. It flushes all frozen
// memtables, because a failed WAL may lack some of their entries. A new WAL accepts records only
// after the manifest records that the old one is obsolete. Writes are rejected until then, so a
// crash at any point leaves either the SSTables or the old WAL, which is intact up to the last
// acknowledged write.
func (db *DB) resumeWrites() error {
	db.commit.Lock()
	if f := db.failure.Load(); !f.transient {
		db.commit.Unlock()
		return f.err // closed or failed permanently: the WAL must not be touched
	}
	if err := db.replaceLog(); err != nil {
		db.commit.Unlock()
		return err
	}
	db.commit.Unlock()

	for {
		db.mu.Lock()
		n := len(db.frozen)
		db.mu.Unlock()
		if n == 0 {
			break
		}
		if err := db.flushOldest(); err != nil {
			return err
		}
	}

	db.removeLeftovers() // the old WAL, if Open had no space to flush it; see DB.startFull

	// A failed edit of an ingestion may have taken effect. Recovery would then expect the WAL to
	// continue after the sequence numbers of its tables, so revoke the edit before the next write.
	if db.ingester.unrevoked.Load() {
		if err := db.resolveFailedEdits(); err != nil {
			return err
		}
		db.ingester.unrevoked.Store(false)
	}

	if err := db.segments.Prepare(walfile.ReadyTarget); err != nil {
		return err // still no disk space: the next memtables would have no WAL segment
	}

	// The flushes have made the failed WAL obsolete, so its replacement may get records. While
	// commit.unproven is set (by replaceLog), even Close writes nothing to the new WAL.
	db.commit.Lock()
	db.commit.unproven = nil
	db.commit.Unlock()

	db.disk.Measure() // the space may suffice only for deletes
	old := db.failure.Load()
	if old != nil && old.transient && db.failure.CompareAndSwap(old, nil) {
		db.log.Info("accepting writes again")
		db.observeRejections()
		// The WAL may have failed since replaceLog checked it. That error would not have replaced
		// the transient failure that was just cleared, so record it now.
		if err := db.wal.Load().Err(); err != nil {
			return db.fail("write the WAL", err)
		}
	}
	return nil
}

// replaceLog freezes the memtable and starts a new WAL if the current one has failed. The caller
// holds the commit lock.
func (db *DB) replaceLog() error {
	log := db.wal.Load()
	if log.Err() == nil {
		return nil
	}

	next, err := db.segments.Take()
	if err != nil {
		return err
	}

	mem, err := db.newMemtable(0, 0)
	if err != nil {
		db.segments.PutBack(next)
		return err
	}

	_ = log.Close() // the WAL has failed, so this only closes its files
	mem.segment = next.Num
	mem.start = log.End()
	db.commit.unproven = next.File
	db.wal.Store(wal.NewWriter(next.File, next.Header, mem.start))
	db.freeze(mem)
	return nil
}
