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

// deleteRanges adds the range tombstones of a commit to the read state, before the commit becomes
// visible.
func (db *DB) deleteRanges(record []byte, first sstable.Seq) {
	ranges := rangedel.FromRecord(record, first)
	db.published.wait(first - 1) // Layers.With requires all earlier tombstones to be visible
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

// recordDeletedRange records a tombstone span for a commit that consists of one range deletion.
func (db *DB) recordDeletedRange(record []byte, seq sstable.Seq) {
	if ops := kv.WritesOf(record); ops.Next() {
		db.recordSpan(ops.Key, rangedel.NilIfEmpty(ops.Value), seq, compactSpanTombstones-1)
	}
}

// enableRangeFormat upgrades the format in CURRENT before the first range tombstone is written to
// the WAL, so that versions without range tombstones refuse the database.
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

// stableRangesLocked returns the range tombstones whose covered entries may be dropped, given that
// all writes up to flushed are in SSTables. No snapshot is older than these tombstones, and a power
// loss cannot undo them. The result is cached. The caller holds mu.
func (db *DB) stableRangesLocked(flushed sstable.Seq) compaction.RangeTombstones {
	if len(db.snapshots) > 0 {
		flushed = min(flushed, db.snapshots[0].seq)
	}
	if v := db.state.Load().version; db.stable.version != v || db.stable.upTo != flushed {
		db.stable = stableRanges{v, flushed, db.ranges.Within(0, flushed)}
	}
	return db.stable.ranges
}

// stableRanges caches a result of stableRangesLocked. It is keyed by the version, because an edit
// may end range tombstones.
type stableRanges struct {
	version *version
	upTo    sstable.Seq
	ranges  compaction.RangeTombstones
}

// deletedBytes estimates the SSTable bytes that range tombstones newer than after cover.
func (s *readState) deletedBytes(after sstable.Seq) uint64 {
	return s.version.levels.DeletedBytes(&compaction.Limits{
		Deleted: s.ranges.Within(after, math.MaxUint64), Between: s.version.between,
	})
}

// between implements compaction.Limits.Between. A remote SSTable counts either entirely or not at
// all, because its index may not be in memory and rewriting the remainder would download it.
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

// flushed returns the sequence number up to which all writes are in the SSTables of s.
func (s *readState) flushed() sstable.Seq {
	if n := len(s.frozen); n > 0 {
		return s.frozen[n-1].base
	}
	return s.mem.base
}

// endRanges adds to e the range tombstones that cover nothing in the version next. Only flushed
// tombstones are candidates, and only if they overlap an SSTable that e removes or are new in e.
func (db *DB) endRanges(e *manifest.Edit, next *version, tables map[uint64]*table) {
	s := db.state.Load()
	if len(s.ranges) == 0 {
		return
	}
	var lo, hi []byte // bounds of the removed SSTables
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
