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

// coldTables returns the SSTables that are due to move out, in the order in which to move them.
// They are the cold ones and, if the disk is too full, further ones; see dueTables.
func (tm *tierManager) coldTables(age int64) []*table {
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

	space := tm.db.disk.Measure()
	coldBefore := age - seconds(tm.db.opts.Tier.After)
	return dueTables(tables, coldBefore, tm.excessBytes(space), space.IsLow)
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
// they add up to excess; see excessBytes (tier_fill.go). isLow means that the disk is about to
// reject writes.
func dueTables(tables []*table, coldBefore, excess int64, isLow bool) (due []*table) {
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
		if !isCold && excess <= 0 {
			break
		}

		// The move of a shared SSTable frees its space only when the checkpoint is deleted, so
		// other SSTables go first. A disk that is low cannot afford that: it would be left with
		// only shared ones, and then reject writes until the checkpoint is deleted.
		if !isCold && !isLow && t.isLinked() {
			linked = append(linked, t)
			continue
		}

		due = append(due, t)
		excess -= int64(t.meta.Bytes)
	}

	// Shared SSTables cannot be excluded, because a program that always has a recent checkpoint
	// shares all of its SSTables.
	for _, t := range linked {
		if excess <= 0 {
			break
		}
		due = append(due, t)
		excess -= int64(t.meta.Bytes)
	}
	return due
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
