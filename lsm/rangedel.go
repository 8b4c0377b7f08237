package lsm

import (
	"bytes"
	"math"

	"kvd/compaction"
	"kvd/lsm/internal/manifest"
	"kvd/lsm/internal/rangedel"
	"kvd/lsm/kv"
	"kvd/sstable"
)

// DeleteRange removes all keys in [lower, upper) with one small write, regardless of their number.
// A nil or empty bound is unbounded, so DeleteRange(nil, nil, d) empties the database. Reads see
// the deletion immediately, and existing snapshots are unaffected. After the next flush, SSTables
// that contain only deleted keys are removed without being read.
//
// DeleteRange returns the same errors as [DB.Put], and a [*RangeError] if upper is less than lower.
func (db *DB) DeleteRange(lower, upper []byte, d Durability) error {
	b := db.batch()
	b.DeleteRange(lower, upper)
	err := db.Apply(b, d)
	db.batches.Put(b)
	return err
}

// deleteRanges makes the range tombstones of a commit known to readers, before it is visible.
func (db *DB) deleteRanges(record []byte, first sstable.Seq) {
	ranges := rangedel.FromRecord(record, first)
	db.published.wait(first - 1) // who reads the next state sees all others
	db.mu.Lock()
	defer db.mu.Unlock()
	s := db.state.Load()
	cuts := append(db.snapshotSeqsLocked(), s.mem.base)
	for _, m := range s.frozen {
		cuts = append(cuts, m.base)
	}
	db.ranges = db.ranges.With(ranges, cuts)
	db.rangeWrites++
	db.setStateLocked(s.mem, db.frozen, s.version)
}

// recordDeletedRange lets scans pass over the range that a commit of one write has deleted.
func (db *DB) recordDeletedRange(record []byte, seq sstable.Seq) {
	if ops := kv.WritesOf(record); ops.Next() {
		db.recordSpan(ops.Key, rangedel.NilIfEmpty(ops.Value), seq, compactSpanTombstones-1)
	}
}

// enableRangeFormat sees to it that versions that know nothing of range tombstones refuse the
// database before the log has one.
func (db *DB) enableRangeFormat() error {
	db.installing.Lock()
	defer db.installing.Unlock()
	if f := db.failure.Load(); f != nil {
		return f.err
	}
	if db.manifest.HasRanges {
		return nil
	}
	db.manifest.HasRanges = true
	err := db.rotateManifestLocked()
	if err != nil {
		db.manifest.HasRanges = false
		return db.failTransient("create a manifest", err)
	}
	return nil
}

// stableRangesLocked returns the range tombstones that are in force for good, when all up to
// flushed is in tables: no snapshot is older, and no loss of power can take them back. They are
// those of the last call if nothing has changed. The caller holds mu.
func (db *DB) stableRangesLocked(flushed sstable.Seq) compaction.RangeTombstones {
	if len(db.snapshots) > 0 {
		flushed = min(flushed, db.snapshots[0].seq)
	}
	if v := db.state.Load().version; db.stable.version != v || db.stable.upTo != flushed {
		db.stable = stableRanges{v, flushed, db.ranges.Within(0, flushed)}
	}
	return db.stable.ranges
}

// stableRanges is an answer of stableRangesLocked. It holds as long as no edit has ended any of the
// ranges.
type stableRanges struct {
	version *version
	upTo    sstable.Seq
	ranges  compaction.RangeTombstones
}

// deletedBytes estimates how much of the tables range tombstones newer than after delete.
func (s *readState) deletedBytes(after sstable.Seq) uint64 {
	return s.version.levels.DeletedBytes(&compaction.Limits{
		Deleted: s.ranges.Within(after, math.MaxUint64), Between: s.version.between,
	})
}

// between is for compaction.Limits. Of a cold table it counts all or nothing: its index may not be
// in memory, and to rewrite what is left of it would fetch that.
func (v *version) between(level, i int, lower, upper []byte) uint64 {
	t := v.tables[level][i]
	if t.remote == nil {
		return t.reader.Between(lower, upper)
	}
	if bytes.Compare(lower, t.meta.Smallest.User) <= 0 &&
		(upper == nil || bytes.Compare(t.meta.Largest.User, upper) < 0) {
		return t.meta.Bytes
	}
	return 0
}

// flushed returns up to where all is in the tables of the state.
func (s *readState) flushed() sstable.Seq {
	if n := len(s.frozen); n > 0 {
		return s.frozen[n-1].base
	}
	return s.mem.base
}

// endRanges adds to an edit the range tombstones that it ends: those under which the next version
// has nothing left. There can be some only where it takes a table away, all of which are in tables,
// or brings a tombstone.
func (db *DB) endRanges(e *manifest.Edit, next *version, tables map[uint64]*table) {
	s := db.state.Load()
	if len(s.ranges) == 0 {
		return
	}
	var lo, hi []byte // the keys of what it takes away
	for i, r := range e.Removed {
		m := tables[r.Num].meta
		if i == 0 || bytes.Compare(m.Smallest.User, lo) < 0 {
			lo = m.Smallest.User
		}
		if i == 0 || bytes.Compare(m.Largest.User, hi) > 0 {
			hi = m.Largest.User
		}
	}
	var perhaps compaction.RangeTombstones
	for _, t := range s.ranges.Within(0, max(db.lastSeq, e.LastSeq)) {
		if t.Seq > db.lastSeq || rangedel.Before(lo, t.Upper) && bytes.Compare(t.Lower, hi) <= 0 {
			perhaps = append(perhaps, t)
		}
	}
	e.Ended = next.levels.Ended(perhaps)
	e.Deleted = e.Deleted.Without(e.Ended)
}
