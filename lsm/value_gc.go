package lsm

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"maps"
	"math"
	"slices"

	"kvd/compaction"
	"kvd/lsm/internal/disk"
	"kvd/lsm/internal/rangedel"
	"kvd/lsm/procs"
	"kvd/sstable"
)

// A value file holds large values apart from the tree, which has a reference for each; see
// value_files.go. Value files are listed in the pseudo-level ValueLevel.
//
// Garbage collection of value files is a compaction of adjacent files that drops the values to
// which no visible reference remains. It changes no reference, so it needs no write path of its
// own. A lookup in the tree decides whether a value is needed. That one test covers overwrites,
// deletes, range deletions and ingestion, and does not wait for the tree to be compacted.
//
// This file also adds value files to purges and sweeps, which rewrite files in place to
// remove their garbage; see sweep.go.

// valueFilter finds the separated values that no reader needs. It considers only flushed writes,
// which a crash cannot undo. Once a value is obsolete, it stays obsolete.
type valueFilter struct {
	db        *DB
	tree      version         // the SSTables that may have references
	ranges    rangedel.Layers // the range tombstones
	flushed   sstable.Seq     // all writes up to this one are in SSTables
	snapshots []sstable.Seq   // ascending; the last is the newest visible sequence number
	value     []byte          // buffer for lookups
	err       error           // of the first failed lookup
}

// newValueFilterLocked returns a filter for the value files of s, to which the caller holds a
// reference. The caller holds DB.mu. The argument visible is the newest sequence number that
// readers see, and must have been loaded after s. Newer entries are ignored, because an ingestion
// is installed before it is visible.
func (db *DB) newValueFilterLocked(s *readState, visible sstable.Seq) *valueFilter {
	f := &valueFilter{db: db, ranges: s.ranges, flushed: s.flushed(),
		snapshots: append(db.snapshots.Separating(0, visible), visible)}
	for level, tables := range s.version.tree() {
		if db.opts.Tier.Store != nil { // tiered SSTables have no references
			tables = slices.DeleteFunc(slices.Clone(tables), (*table).inStore)
		}
		f.tree.tables[level] = tables
	}
	return f
}

// isObsolete implements compaction.Env.Obsolete. A value is needed only if the oldest snapshot at
// or after its sequence number sees it: a write that hides it from that snapshot hides it from all
// later ones too. After a failed lookup, the value is kept.
func (f *valueFilter) isObsolete(k sstable.Key) bool {
	// at is the oldest snapshot that could see k, and stripe is its index. The value is obsolete if
	// a flushed range tombstone deletes it for that snapshot, or if a lookup at that snapshot finds
	// another version or none.
	stripe, _ := slices.BinarySearch(f.snapshots, k.Seq())
	at := f.snapshots[stripe]
	if k.Seq() < f.ranges.Over(k.User, min(at, f.flushed)) {
		return true
	}

	defer f.db.readers.Enter().Exit()
	value, _, seq, found, err := f.tree.get(f.value[:0], k.User, sstable.Hash(k.User), at, 0,
		readBackground, sstable.NoLimit)
	f.value = value
	f.err = cmp.Or(f.err, err)
	return err == nil && (!found || seq != k.Seq())
}

// isFileObsolete reports whether no reader needs any value of a file. It reads only the tree, so
// the file may be corrupt. It returns false if it would have to read more than maxBytes.
func (f *valueFilter) isFileObsolete(file *sstable.Meta, maxBytes uint64) bool {
	var referrers []*table
	total := uint64(0)
	for _, t := range slices.Concat(f.tree.tree()...) {
		if m := t.meta; m.ReferencedBytes > 0 && m.MaxSeq >= file.MinSeq &&
			m.Overlaps(file.Smallest.User, file.Largest.User) {
			referrers = append(referrers, t)
			total += m.Bytes
		}
	}
	return total <= maxBytes &&
		!slices.ContainsFunc(referrers, func(t *table) bool { return f.mayNeed(t, file) })
}

// mayNeed reports whether t has a visible reference to the value file, or cannot be read.
func (f *valueFilter) mayNeed(t *table, file *sstable.Meta) bool {
	if t.inBackup() || f.db.ctx.Err() != nil {
		return true
	}
	it := t.reader.Load().NewIter(sstable.IterOptions{NoFill: true,
		Lower: file.Smallest.User, Upper: keyAfter(file)})
	defer it.Close() // its error is checked below
	for ok := it.First(); ok; ok = it.Next() {
		k := it.Key()
		isInFile := file.MinSeq <= k.Seq() && k.Seq() <= file.MaxSeq
		if k.Kind() == sstable.KindReference && isInFile && !f.isObsolete(k) {
			return true
		}
	}
	return it.Err() != nil
}

// valueSearch holds the inputs of pickValuesLocked, so that an unsuccessful search is not repeated
// until they change. A search examines all value files, and the compactor wakes up much more often
// than the result can change.
type valueSearch struct {
	version           *version
	space             *disk.State
	estimates         uint64 // changes whenever the estimates of garbage may have changed
	jobs, quarantined int    // the numbers of running jobs and of corrupt files
	isIdle, isPlacing bool   // there are no writes; an ingestion is blocking new compactions
}

// pickValuesLocked returns a compaction of value files. The longer garbage accumulates, the fewer
// live values its collection copies. While there are writes, garbage may therefore take a part of
// the free space.
func (cp *compactor) pickValuesLocked(space *disk.State, limits *compaction.Limits) (
	compaction.Job, bool,
) {
	db := cp.db
	v := cp.db.state.Load().version
	if !v.hasValueFiles() {
		cp.noValueJob = valueSearch{} // releases its version
		return compaction.Job{}, false
	}

	search := valueSearch{version: v, space: space, estimates: db.valueGarbage.updates,
		jobs: db.jobs, quarantined: len(db.quarantined),
		isIdle: cp.idleSeq == db.published.Seq(), isPlacing: db.ingester.placing}
	if search == cp.noValueJob {
		return compaction.Job{}, false
	}

	files := compaction.ValueFiles{
		Files:     make([]*sstable.Meta, len(v.tables[ValueLevel])),
		Garbage:   make([]uint64, len(v.tables[ValueLevel])),
		FileBytes: uint64(min(db.opts.MemtableBytes, space.MemtableBytes)),
	}

	if !search.isIdle {
		files.GarbageBudget = uint64(space.Bulk)
	}

	for i, t := range v.tables[ValueLevel] {
		files.Files[i] = t.meta
		files.Garbage[i] = t.sample.garbage.Load()
		if t.sample.isObsolete.Load() {
			files.Obsolete = append(files.Obsolete, t.meta)
		}
	}

	job, ok := files.Pick(limits)
	job.Idle = search.isIdle
	cp.noValueJob = valueSearch{}
	if !ok {
		cp.noValueJob = search
	}
	return job, ok
}

// pickExtraLocked returns a compaction of value files for a worker beyond compactor.maxWorkers, or
// nil. While there are no writes, such compactions may use all processors, because they pause for
// reads; see throttleFor.
func (cp *compactor) pickExtraLocked() *compactionRun {
	db := cp.db
	if !db.state.Load().version.hasValueFiles() {
		return nil
	}
	isIdle := cp.idleSeq == db.published.Seq()
	if !isIdle || db.disk.State().IsLow ||
		cp.workers >= db.opts.compactionWorkers(compaction.WorkersMax(procs.All())) {
		return nil
	}

	job, ok := cp.pickValuesLocked(db.disk.State(), cp.limitsLocked())
	if !ok {
		return nil
	}
	return &compactionRun{Job: job, maxWorkers: 1}
}

// isCompactingValuesLocked reports whether a compaction of value files is running.
func (cp *compactor) isCompactingValuesLocked() bool {
	for m := range cp.running {
		if m.Level == ValueLevel {
			return true
		}
	}
	return false
}

// garbage estimates the bytes that compactions can reclaim, except for range deletions in the tree.
// It includes the entries that have expired by now.
func (v *version) garbage(now int64) uint64 {
	sum := uint64(0)
	sizes := v.sizes()
	for level := range v.levels {
		if v.totals[level].withGarbage > 0 {
			sum += v.levels.Garbage(level, now)
		}
	}
	sum = min(sum, sizes.Total())
	for _, t := range v.tables[ValueLevel] {
		sum += t.sample.garbage.Load()
	}
	return sum
}

// valueFilesIn returns the local value files that have at least an eighth of their data in [lo,
// hi]. A value file usually spans the whole key space, and the compaction of a narrow range must
// not rewrite all of them.
func (v *version) valueFilesIn(lo, hi []byte) (files []*sstable.Meta) {
	if hi != nil {
		if bytes.Compare(lo, hi) > 0 {
			return nil
		}
		hi = append(slices.Clip(hi), 0)
	}

	for _, t := range v.tables[ValueLevel] {
		if t.remote != nil {
			continue
		}
		part, _ := t.sizeBetween(lo, hi) // fails only for a remote SSTable
		if 8*part.Local >= t.meta.Bytes {
			files = append(files, t.meta)
		}
	}
	return files
}

// withValueFiles adds value files to the queue of a sweep. A sweep rewrites a file if that frees at
// least 1/share of it; see purgeShare. The value files whose estimated garbage exceeds half of that
// threshold go first, with the most garbage at the front. The others are appended only if share is
// purgeAll, which means that any gain suffices.
func (v *version) withValueFiles(queue []*sstable.Meta, share uint64) []*sstable.Meta {
	var first []*sstable.Meta
	garbage := make(map[*sstable.Meta]uint64)
	for _, t := range v.tables[ValueLevel] {
		garbage[t.meta] = t.sample.garbage.Load()
		switch {
		case garbage[t.meta] > t.meta.Bytes/share/2:
			first = append(first, t.meta)
		case share == purgeAll && !t.inBackup():
			queue = append(queue, t.meta)
		}
	}
	slices.SortFunc(first, func(a, b *sstable.Meta) int {
		return cmp.Compare(garbage[b], garbage[a])
	})
	return append(first, queue...)
}

// purgeJobLocked is compaction.Picker.InPlace for an SSTable or a value file. If a value file has
// been replaced, the job is for its successor. A corrupt one is skipped.
func (cp *compactor) purgeJobLocked(m *sstable.Meta, limits *compaction.Limits) (
	compaction.Job, compaction.Step,
) {
	v := cp.db.state.Load().version
	if !m.IsValueFile {
		return cp.picker.InPlace(&v.levels, m, limits)
	}
	files := v.tables[ValueLevel]
	i := findValueFile(files, m.MinSeq)
	if i == len(files) || files[i].meta.MinSeq > m.MaxSeq || limits.Corrupt(files[i].meta.Num) {
		return compaction.Job{}, compaction.Done
	}
	if limits.Busy(files[i].meta.Num) {
		return compaction.Job{}, compaction.Blocked
	}
	return compaction.ValueJob(files[i].meta), compaction.Ready
}

// compactValueFiles purges the value files that valueFilesIn selects.
func (cp *compactor) compactValueFiles(ctx context.Context, lo, hi []byte) error {
	err := cp.purge(ctx, func(s *readState) []*sstable.Meta {
		return s.version.valueFilesIn(lo, hi)
	})
	if err != nil {
		return err
	}
	return cp.checkSkippedValueFiles(lo, hi)
}

// checkSkippedValueFiles returns an error if a corrupt value file in the range is still needed. One
// that is not needed is deleted in the background.
func (cp *compactor) checkSkippedValueFiles(lo, hi []byte) error {
	db := cp.db
	s := db.acquireState()
	if s == nil {
		return ErrClosed
	}
	defer db.releaseState(s)

	files := s.version.valueFilesIn(lo, hi)
	db.mu.Lock()
	filter := db.newValueFilterLocked(s, db.published.Seq())
	corrupt := maps.Clone(db.quarantined)
	db.mu.Unlock()

	for _, m := range files {
		if name := corrupt[m.Num]; name != "" && !filter.isFileObsolete(m, math.MaxUint64) {
			return fmt.Errorf("compact value file %s: %w", name, errQuarantined)
		}
	}
	return nil
}
