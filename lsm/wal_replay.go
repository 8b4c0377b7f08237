package lsm

import (
	"errors"
	"fmt"

	"kvd/lsm/internal/datadir"
	"kvd/lsm/internal/rangedel"
	"kvd/lsm/internal/walfile"
	"kvd/lsm/kv"
	"kvd/lsm/vfs"
	"kvd/sstable"
	"kvd/wal"
)

// replay replays the WAL from the position that the manifest records; see replayer. On success, it
// advances DB.logStart and the last sequence number to the end of the WAL.
func (r *replayer) replay() error {
	db := r.db
	nums, err := datadir.ListFiles(db.opts.FS, db.dir, datadir.FileLog)
	if err != nil {
		return err
	}

	r.last = db.lastSeq
	r.writes.Content = new(kv.Content)
	defer r.close()

	ok := false
	defer func() {
		if !ok {
			r.free()
		}
	}()

	for _, num := range nums {
		if num < db.logSegment {
			continue
		}
		if err := r.open(num); err != nil {
			return err
		}
	}

	if db.logSegment != 0 && (len(r.segments) == 0 || r.segments[0].Number != db.logSegment) {
		return datadir.CorruptAt(datadir.LogName(db.dir, db.logSegment), -1,
			"the file is missing, but the manifest needs it")
	}

	result, err := wal.Recover(r.segments, db.logStart, r.apply)
	// After a clean Close, the manifest records in logEnd where the WAL must end; see DB.sealLog.
	if err == nil && result.End < db.logEnd {
		err = walfile.TruncatedError(db.dir, result, db.logEnd)
	}
	if err == nil {
		err = r.finish()
	}
	if err != nil {
		return r.withFileName(err)
	}

	if result.Torn {
		db.log.Warn("discarded a torn, unsynced write at the end of the WAL",
			"position", result.End, "bytes", result.Dropped)
	}

	db.logStart = result.End
	db.commit.lastSeq = r.last
	db.published.Init(r.last)
	ok = true
	return nil
}

// replayer rebuilds memtables from WAL records during Open. Normally it flushes each memtable to an
// SSTable, which Open then installs. In read-only mode, and on a full disk, it keeps them in
// memory.
type replayer struct {
	db       *DB
	segments []wal.Segment
	files    []vfs.File
	last     sstable.Seq   // of the last write that was replayed
	writes   preparedBatch // of the record being applied
	mem      *memtable     // being filled
	full     []*memtable   // in read-only mode: the filled memtables
	added    []LevelTable  // otherwise: the SSTables written from them, oldest first

	// On a full disk, DB.startFull replays twice: to count the entries, and then into one memtable
	// that takes them all. bytes and entries are the result of the count.
	isCounting, isSingleMemtable bool
	bytes                        int64
	entries                      uint64
}

func (r *replayer) open(num uint64) error {
	f, err := r.db.opts.FS.Open(datadir.LogName(r.db.dir, num))
	if err != nil {
		return err
	}
	r.files = append(r.files, f)
	size, err := f.Size()
	r.segments = append(r.segments,
		wal.Segment{Number: num, R: f, Size: size, Log: r.db.databaseID})
	return err
}

func (r *replayer) close() {
	for _, f := range r.files {
		_ = f.Close() // opened only for reading
	}
}

// free releases the memtables and deletes the SSTables of a failed replay.
func (r *replayer) free() {
	r.db.removeTables(r.added)
	if r.mem != nil {
		r.mem.arena.Free()
	}
	for _, m := range r.full {
		m.arena.Free()
	}
}

// withFileName adds the name of the segment file to a WAL corruption error.
func (r *replayer) withFileName(err error) error {
	if e, ok := errors.AsType[*wal.CorruptError](err); ok {
		return datadir.WithFile(err, datadir.LogName(r.db.dir, e.Segment))
	}
	return err
}

// apply inserts one record.
func (r *replayer) apply(record []byte) error {
	ops, base, count, err := walfile.OpenBatch(record)
	if err == nil && base != r.last+1 {
		err = fmt.Errorf("batch at sequence number %d does not directly follow %d", base, r.last)
	}
	if err != nil {
		return r.corruptRecord(err)
	}

	// Count the writes and their size, as a Batch does while it is being built.
	w := &r.writes
	*w.Content = kv.Content{Record: record}
	for ops.Next() {
		w.Weigh(len(ops.Key), len(ops.Value))
		switch ops.Kind {
		case kv.KindDeleteRange:
			w.Ranges++
		case kv.KindExpiring:
			r.db.expiry.noticeRecovered()
		}
	}

	if ops.Err == nil && w.Count != count {
		ops.Err = fmt.Errorf("batch has %d writes, but its header records %d", w.Count, count)
	}
	if ops.Err != nil {
		return r.corruptRecord(ops.Err)
	}

	w.nodeBytes = nodeBytesOf(w.Content) // without links, because replay builds no skip list
	if r.isCounting {
		r.bytes += w.nodeBytes
		r.entries += uint64(count)
		r.last += sstable.Seq(count)
		return nil
	}

	if r.mem == nil || !r.mem.fits(w) {
		if err := r.rotate(); err != nil {
			return err
		}
	}

	at, links, _ := r.mem.reserve(w) // cannot fail after fits or rotate
	r.last = base + sstable.Seq(count) - 1
	r.mem.lastSeq = r.last
	r.mem.isUnindexed = true
	r.mem.apply(w, at, links, base)
	if w.Ranges > 0 {
		r.db.ranges.live = r.db.ranges.live.With(rangedel.FromRecord(record, base), r.hasCut)
	}
	return nil
}

// hasCut implements rangedel.Cuts during replay. A cut is a sequence number at which the older
// range tombstones must stay separable from the newer ones. There are no snapshots yet, so replay
// normally needs no cut. The exception is a full disk, on which the replayed memtable is kept.
// Manifest edits before its flush must be able to find the tombstones that were already flushed, so
// there is a cut between those and the replayed ones.
func (r *replayer) hasCut(from, to sstable.Seq) bool {
	return r.isSingleMemtable && from <= r.db.lastSeq && r.db.lastSeq < to
}

// corruptRecord returns the error for a record that has a valid checksum but invalid contents.
func (r *replayer) corruptRecord(err error) error {
	name := datadir.LogName(r.db.dir, r.db.logSegment)
	return &CorruptError{File: name, Offset: -1, Reason: err.Error()}
}

// rotate starts a memtable with space for the current record. The previous one is flushed
// immediately, so replay needs the memory of one memtable regardless of the length of the WAL. In
// read-only mode it is kept in memory instead.
func (r *replayer) rotate() (err error) {
	if err := r.finish(); err != nil {
		return err
	}
	r.mem, err = r.db.newMemtable(r.writes.nodeBytes, uint64(r.writes.Count))
	if r.mem != nil {
		r.mem.base = r.last
	}
	return err
}

// finish flushes the memtable being filled or, in read-only mode, adds it to full. With
// isSingleMemtable, it stays in r.mem. A memtable that is kept will be read, so it gets an index.
func (r *replayer) finish() error {
	m := r.mem
	if m != nil && (r.isSingleMemtable || r.db.opts.ReadOnly) {
		m.index.Build(uint32(m.used/8), m.entries) // offsets in the index count 8-byte words
		m.isUnindexed = false
	}
	if m == nil || r.isSingleMemtable {
		return nil
	}

	r.mem = nil
	if r.db.opts.ReadOnly {
		r.full = append(r.full, m)
		return nil
	}

	r.db.published.Init(r.last) // for this flush only; there are no readers yet
	// The argument nil makes the flush keep all tombstones. It could not tell which ones delete
	// nothing, because the current version lacks the SSTables of this replay.
	added, err := r.db.writeMemtable(m, nil)
	if err != nil {
		m.arena.Free()
		return err
	}

	r.added = append(r.added, added...)
	r.db.arenas.Put(m.arena)
	return nil
}
