package lsm

import (
	"bytes"
	"cmp"
	"slices"
)

// This file selects the SSTables that moveTables (tier.go) moves to the object store and back.
// Times are values of DB.age. An SSTable is cold if it has not been used for Tier.After.
//
// The field table.remote is nil for a local SSTable. It is set for one in the object store, and
// also for one that a restore has yet to download from a backup. table.inStore tells them apart.
//
// A move does not always free disk space at once. The local file is retained while an older
// iterator is open (retainedByReader), or while a checkpoint has a hard link to it
// (retainedByLink). The space to free, a spaceNeed, therefore has two parts, which tier_fill.go
// computes:
//
//   - eventually is what brings the disk usage below Tier.DiskFull. Every move counts toward it.
//   - atOnce is what keeps the disk accepting writes. Files that are not retained count toward it
//     and, if those do not suffice, files that a checkpoint shares.

// coldTables returns the SSTables that are due to move out, in the order in which to move them.
// They are the cold ones and, if the disk is too full, further ones; see dueTables.
func (tm *tierManager) coldTables(age int64) []*table {
	// retentionFunc treats any reference to a replaced readState as an open iterator. It must
	// therefore run before this function acquires a reference of its own.
	retentionOf := tm.db.retentionFunc()
	s := tm.db.acquireState()
	if s == nil {
		return nil
	}
	defer tm.db.releaseState(s)

	var tables []*table
	for _, t := range s.version.tables[s.version.levels.Bottom()] {
		if t.remote != nil || tm.mustStayLocal(t) {
			continue
		}
		// Bring the time of last use up to date. Reads of the file are recorded as they happen, but
		// hits in the block cache are not. Used reports the offset of each block that has had a hit
		// since its previous call. Each is recorded as a read that took 0 bytes from the disk.
		t.reader.Load().Used(func(offset uint64) {
			t.usage.RecordRead(int64(offset), 0, int64(t.meta.Bytes), tm.db.age())
		})
		tables = append(tables, t)
	}
	if s.version.levels.Bottom() == 0 { // SSTables never move out of level 0
		return nil
	}

	slices.SortFunc(tables, func(a, b *table) int {
		return cmp.Compare(a.usage.LastUsed.Load(), b.usage.LastUsed.Load())
	})

	need := tm.spaceNeed(tm.db.disk.Measure())
	coldBefore := age - seconds(tm.db.opts.Tier.After)
	due, isBlocked := dueTables(tables, coldBefore, need, retentionOf)
	tm.fill.isBlocked.Store(isBlocked)
	return due
}

// mustStayLocal reports whether t must not be remote. That applies if it has keys at or above
// Tier.Upper. It also applies if t refers to separated values (see value_files.go), because their
// garbage collection keeps looking up those references.
func (tm *tierManager) mustStayLocal(t *table) bool {
	upper := tm.db.opts.Tier.Upper
	return t.meta.ReferencedBytes > 0 ||
		(len(upper) > 0 && bytes.Compare(t.meta.Largest.User, upper) >= 0)
}

// dueTables selects the SSTables to move out, from tables, which is sorted by last use, oldest
// first. It takes the cold ones, last used no later than coldBefore, and then further ones until
// need is met.
//
// isBlocked reports that the need remains unmet and that a retained file was skipped. The selection
// is then worth repeating soon, because the file may be released.
func dueTables(tables []*table, coldBefore int64, need spaceNeed,
	retentionOf func(*table) retention) (due []*table, isBlocked bool) {
	hasSkipped := false
	var linked []*table // not cold, and shared with a checkpoint; left to the second loop
	for _, t := range tables {
		// An SSTable with garbage (tombstones or overwritten versions) stays local, because the
		// compaction that reclaims the garbage would have to download it.
		if t.meta.Tombstones+t.meta.Shadowed > 0 {
			continue
		}

		// If no more space is needed, only cold SSTables move. The order is by last use, so the
		// first SSTable that is not cold ends the search.
		isCold := t.usage.LastUsed.Load() <= coldBefore
		if need.isMet() {
			if !isCold {
				break
			}
			due = append(due, t)
			continue
		}

		// Space is still needed, so an SSTable that is not cold also moves if that helps. countMove
		// subtracts it from the parts of the need that it counts toward. A retained file does not
		// help if only need.atOnce remains.
		r := retentionOf(t)
		if r == retainedByLink && !isCold {
			linked = append(linked, t)
			continue
		}
		if helps := need.countMove(t.meta, r); helps || isCold {
			due = append(due, t)
		} else {
			hasSkipped = true
		}
	}

	// A checkpoint may be kept forever, so the SSTables that it shares are the last resort. They
	// cannot be excluded, because a program that always has a recent checkpoint shares all of its
	// SSTables. For such a program a move is the only way to free space, so it counts toward both
	// parts of the need, as if the file were not retained.
	for _, t := range linked {
		if need.isMet() {
			break
		}
		need.countMove(t.meta, notRetained)
		due = append(due, t)
	}
	return due, hasSkipped && !need.isMet()
}

// hotRemoteTables returns the remote SSTables to move back: those from which lookups have read half
// of their size in the current read window, and those that must be local. A read window is the
// period over which reads are counted, a fraction of Tier.After (see tier_readtimes.go). If it has
// ended, hotRemoteTables also starts the next one.
func (tm *tierManager) hotRemoteTables(age int64) (back []*table) {
	s := tm.db.acquireState()
	if s == nil {
		return nil
	}
	defer tm.db.releaseState(s)

	hasWindowEnded := age-tm.windowStart > tm.readWindow()
	for _, tables := range s.version.tables {
		for _, t := range tables {
			if !t.inStore() {
				continue
			}
			isHot := t.remote.fetched.Load() >= t.meta.Bytes/2
			if isHot || tm.mustStayLocal(t) {
				back = append(back, t)
			}
			if hasWindowEnded {
				t.remote.fetched.Store(0)
			}
		}
	}

	if hasWindowEnded {
		tm.windowStart = age
	}
	return back
}

// canDownload reports whether the disk has space for an SSTable of the given size. It is false if
// the disk is nearly full (isTight). It is also false above the threshold Tier.DiskFull, where
// SSTables are being moved out for lack of space.
func (tm *tierManager) canDownload(bytes int64) bool {
	s := tm.db.disk.Measure()
	return !tm.db.disk.isTight() && bytes <= s.Available &&
		float64(s.Used()) <= tm.db.opts.Tier.DiskFull*float64(s.Capacity)
}
