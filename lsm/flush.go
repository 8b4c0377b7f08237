package lsm

import (
	"bytes"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"kvd/compaction"
	"kvd/lsm/internal/manifest"
	"kvd/lsm/internal/walfile"
	"kvd/lsm/procs"
	"kvd/sstable"
	"kvd/wal"
)

// flushYieldBytes is how much a flush does between offers to run something else; the scheduler
// would take the processor away only after 10 ms, which a read beside it would feel. Beside
// goroutines that do not yield it takes turns with them (procs.Yielder).
const flushYieldBytes = 64 << 10

// retryMin and retryMax bound the pause between attempts while the disk is full.
const (
	retryMin = 50 * time.Millisecond
	retryMax = time.Second
)

// flushLoop turns frozen memtables into tables of level 0, oldest first, and ends the state of a
// full disk when there is room.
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
		// Writers are told. That entries are lost no other attempt will change; the log has them.
		_ = db.rejectWrites("flush a memtable", err, !errors.Is(err, errEntriesLost))
		select {
		case <-db.done:
		case <-time.After(pause):
		}
		pause = min(2*pause, retryMax)
	}
}

// awaitFlush returns true when there is something to do, false when the DB is closing.
func (db *DB) awaitFlush() bool {
	db.mu.Lock()
	defer db.mu.Unlock()
	for {
		f := db.failure.Load()
		if db.closing {
			return false
		}
		if f != nil && f.transient || f == nil && len(db.frozen) > 0 {
			return true
		}
		db.work.Wait()
	}
}

// flushAndPrepare is flushOldest, and has log segments ready before memtables are full. When it
// cannot, the commit that needs the segment tries again and reports the error. To make a segment
// takes three syncs: on a busy disk as long as a flush, and one after the other they let writers
// stand still.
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

// flushOldest writes the oldest frozen memtable as a table and installs it; its log segment is
// not needed any more.
func (db *DB) flushOldest() error {
	procs.Begin()
	defer procs.End()
	db.mu.Lock()
	if len(db.frozen) == 0 {
		db.mu.Unlock()
		return nil
	}
	m, began := db.frozen[0], time.Now()
	db.pace.flushBegan = began
	db.mu.Unlock()
	db.published.wait(m.lastSeq) // all its entries are in

	large := 2*m.used > int64(len(m.arena.Bytes))
	e := &manifest.Edit{LogSegment: m.next.segment, LogStart: m.next.start, LastSeq: m.lastSeq}
	s := db.acquireState() // this goroutine has installed all older memtables
	meta, err := db.writeMemtable(m, s.version)
	db.releaseState(s)
	if err != nil {
		return err
	}
	if meta != nil {
		e.Added = []LevelTable{{Level: 0, Meta: meta}}
	}
	e.Deleted = db.state.Load().ranges.Within(m.base, m.lastSeq)
	if err := db.install(e, m); err != nil {
		return err
	}
	db.mu.Lock()
	if meta != nil {
		db.counters.flushed.Add(meta.Bytes)
		if large { // with less it is mostly syncs
			db.pace.flushedLocked(meta.RawBytes, time.Since(began))
		}
	}
	db.pace.updateLocked()
	db.mu.Unlock()
	db.retireSegments(m.segment)
	return nil
}

func (db *DB) retireSegments(number uint64) {
	log := db.wal.Load()
	err := log.Release(number)
	if failed := log.Err(); failed != nil && !errors.Is(failed, wal.ErrClosed) {
		_ = db.fail("write the WAL", failed) // before a writer is the one to find out
	}
	if err == nil {
		err = db.segments.Retire(number)
	}
	if err != nil && !errors.Is(err, wal.ErrClosed) { // Close may come before this
		db.log.Warn("cannot recycle a WAL segment", "segment", number, "error", err)
	}
}

// errEntriesLost says that memory is damaged.
var errEntriesLost = errors.New("memtable entries were lost")

// writeMemtable writes a memtable as a table and returns its description, nil when it is empty.
// Versions that no reader can want are left out, and deletions of what is not in older tables:
// those of a queue would have compactions rewrite its neighbors for nothing. older has all of these
// tables; if it is nil the deletions stay.
//
// That the memtable gives back as many entries as were committed to it is checked, as for
// compactions: what is lost here would be lost for good.
func (db *DB) writeMemtable(m *memtable, older *version) (*sstable.Meta, error) {
	db.mu.Lock()
	snapshots, deleted := db.snapshotSeqsLocked(), db.stableRangesLocked(m.lastSeq)
	db.mu.Unlock()
	if m.entries == 0 {
		return nil, nil
	}
	var yielder procs.Yielder
	it := m.walk(db.sortMemtable(m, m.lastSeq, &yielder))
	mark := db.dirSync.Mark()
	w, err := db.createTable(db.expectedLevel(it))
	if err != nil {
		return nil, err
	}
	w.shadow.older = older
	w.Clear(deleted.Newest())
	read, written, err := copyNewest(w, it, snapshots, deleted, older, &yielder)
	if err == nil && read != m.entries {
		err = fmt.Errorf("%w: found %d of %d", errEntriesLost, read, m.entries)
	}
	if err != nil || written == 0 {
		w.Abort()
		return nil, err
	}
	meta, err := w.Finish()
	if err == nil {
		err = w.Sync()
	}
	if err == nil {
		err = db.dirSync.Sync(mark)
	}
	if err != nil {
		w.Abort()
		return nil, err
	}
	return &meta, nil
}

// expectedLevel returns the level in which a table of the entries of it will stay for long. In a
// database that gets its keys in order it shares none with other tables, and is moved to the bottom
// as it is: it has to be compressed as tables are there. Of the first table nobody knows.
func (db *DB) expectedLevel(it sstable.Iterator) int {
	levels := &db.state.Load().version.levels
	if !it.First() || levels.Bottom() == 0 && len(levels[0]) == 0 {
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

// filterLookBytes is what a look into filters counts as in flushYieldBytes.
const filterLookBytes = 256

// copyNewest adds everything of it: of each user key the newest version, and the newest that each
// snapshot sees. A deletion with no snapshot before it is left out if older, which may be nil, has
// nothing of its key, and so is what range tombstones delete. It returns how many entries it met
// and wrote.
func copyNewest(
	w *tableWriter, it sstable.Iterator, snapshots []sstable.Seq,
	deleted compaction.RangeTombstones, older *version, yielder *procs.Yielder,
) (read, written uint64, err error) {
	var user []byte
	stripe, credit := 0, flushYieldBytes
	for ok, first := it.First(), true; ok; ok = it.Next() {
		read++
		k := it.Key()
		at, _ := slices.BinarySearch(snapshots, k.Seq()) // snapshots older than the version
		if credit -= len(k.User) + 8; credit < 0 {
			credit = flushYieldBytes
			yielder.Yield()
		}
		if !first && at == stripe && bytes.Equal(k.User, user) {
			continue
		}
		user, stripe, first = k.User, at, false // the arena outlives the loop
		if k.Seq() <= deleted.Over(k.User) {
			continue
		}
		value := it.Value()
		if k.Kind() == sstable.KindDelete {
			value = nil // of a range tombstone it is the end
			if at == 0 && older != nil {
				credit -= filterLookBytes
				if older.newestCandidate(k.User, 0) == nil {
					continue
				}
			}
		}
		if err := w.Add(k, value); err != nil {
			return read, written, err
		}
		written++
		credit -= len(value)
	}
	return read, written, nil
}

// Flush writes all memtables to SSTables and returns when the SSTables are durable.
func (db *DB) Flush() error { return db.flush(false) }

// flush is Flush. Afterwards no log segment that there was before is needed, if renew is set; else
// the last one stays when nothing was written since.
func (db *DB) flush(renew bool) error {
	db.commit.Lock()
	if f := db.failure.Load(); f != nil {
		db.commit.Unlock()
		return f.err
	}
	last := db.commit.lastSeq
	if db.commit.mem.entries > 0 || renew {
		if err := db.rotate(0, 0); err != nil {
			db.commit.Unlock()
			return err
		}
	}
	db.commit.Unlock()

	db.mu.Lock()
	defer db.mu.Unlock()
	for len(db.frozen) > 0 && db.frozen[0].lastSeq <= last {
		if f := db.failure.Load(); f != nil {
			return f.err
		}
		db.work.Wait()
	}
	return nil
}

// resumeWrites ends the state of a full disk: what is in memory goes into tables, because the log
// may miss some of it, and only when the manifest says that the old log is not needed does a new
// one take records. Until then writes are refused, so a crash at any point finds either the old
// log, torn at worst above what was acknowledged, or the tables.
func (db *DB) resumeWrites() error {
	db.commit.Lock()
	if f := db.failure.Load(); !f.transient {
		db.commit.Unlock()
		return f.err // closed, or failed for good: the log is not ours any more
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
	if err := db.segments.Prepare(walfile.ReadyTarget); err != nil {
		return err // there is no room yet: the next memtables would find no log
	}
	db.commit.Lock()
	db.commit.unproven = nil
	db.commit.Unlock()
	old := db.failure.Load()
	if old != nil && old.transient && db.failure.CompareAndSwap(old, nil) {
		db.log.Info("accepting writes again")
		// The log may have failed since replaceLog looked. Whoever met that left the failure that
		// was there in place, and it is gone now.
		if err := db.wal.Load().Err(); err != nil {
			return db.fail("write the WAL", err)
		}
	}
	return nil
}

// replaceLog freezes the memtable and starts a new log, if the present one has failed. The caller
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
	_ = log.Close() // it has failed: closing only closes its files
	mem.segment, mem.start = next.Num, log.End()
	db.commit.unproven = next.File
	db.wal.Store(wal.NewWriter(next.File, next.Header, mem.start))
	db.freeze(mem)
	return nil
}
