package lsm

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/bits"
	"slices"
	"sync/atomic"
	"syscall"
	"time"

	"kvd/compaction"
	"kvd/lsm/internal/disk"
	"kvd/lsm/internal/pacing"
	"kvd/sstable"
)

// errNoSpace means that a compaction would take the space that flushes and new data need.
var errNoSpace = fmt.Errorf("%w: no room for the output of a compaction: %w", ErrDiskFull,
	syscall.ENOSPC)

// sweep reclaims garbage when there is no space to merge levels. Scattered deletes overlap the
// whole level below them, so a merge would need as much free space as that level keeps. A sweep
// instead purges one SSTable at a time: it rewrites it in place, without the entries that newer
// SSTables have replaced. It goes from the oldest SSTable to the newest, so that it can also drop
// tombstones once their data is gone.
//
// A sweep reads all SSTables that may have garbage, so it runs only when space is short:
//
//   - An ordinary sweep starts if free space is low (disk.State.IsLow).
//   - An urgent sweep starts if the garbage has grown by a large amount since the previous sweep,
//     and either space is low or a compaction lacks room for its output. It precedes other
//     compactions.
//
// In both cases, something that affects the outcome must have changed; see sweepCause. A sweep that
// is abandoned or skips an SSTable is incomplete. It records that by setting cause.share to 0. No
// real cause has that value, so the next sweep is not mistaken for a useless repetition.
//
// disk.Plan divides the free space among its uses. A purge may use Plan.Last, which is all free
// space but that for a manifest edit. DB.mu guards the fields other than swept.
type sweep struct {
	queue    []*sstable.Meta // still to be examined
	cause    sweepCause      // of the running or the last sweep
	began    time.Time       // zero if no sweep is running
	freed    bool            // the sweep has rewritten an SSTable
	resumes  time.Time       // earliest start after a sweep that freed nothing
	garbage  uint64          // lowest estimate of garbage bytes since a sweep began; more is new
	isUrgent bool            // the running sweep was started by new garbage

	swept atomic.Uint64 // the deletes up to this sequence number have been swept
}

// sweepCause holds the inputs on which the outcome of a sweep depends. A sweep with the same inputs
// as the previous one would free nothing, so a new sweep starts only when they have changed.
type sweepCause struct {
	flushed   sstable.Seq // the last flushed write
	unpinned  sstable.Seq // the last flushed write that no snapshot precedes
	snapshots int         // open snapshots, without those of transactions
	share     uint64      // result of purgeShare; 0 marks an incomplete sweep
	spaceBits int         // binary logarithm of the free space
	expired   int64       // see version.expiredUntil
	estimates uint64      // see garbageEstimator.passes
}

// A purge share is a divisor: with a share of 8, an SSTable is purged if that frees an eighth of
// it. These are the shares while space is low, while new data is rejected, and while even deletes
// are about to be rejected; see purgeShare.
const (
	purgeWhenLow  = 8
	purgeWhenFull = 64
	purgeAll      = 1 << 40 // any gain suffices
)

const (
	// A sweep is urgent if the estimated garbage has grown by 1/newGarbageShare of the SSTables.
	newGarbageShare = 16
	// With urgentSweepMaxL0 SSTables in level 0, their compaction comes first all the same.
	urgentSweepMaxL0 = 24
	// Deletes on a full disk add dozens of SSTables to level 0 even if the sweep keeps up.
	behindSweepL0 = 4 * urgentSweepMaxL0
)

// purgeShare returns the threshold for a purge. The less space is left, the smaller the gain that
// justifies a rewrite.
func purgeShare(s *disk.State) uint64 {
	switch {
	case s.Full == nil:
		return purgeWhenLow
	case s.DeleteSpace < s.MemtableBytes:
		return purgeAll
	}
	return purgeWhenFull
}

// noticeSpace wakes the compactor after a measurement, if that may allow a job.
func (cp *compactor) noticeSpace(s *disk.State) {
	cp.db.mu.Lock()
	defer cp.db.mu.Unlock()
	if s.IsLow || cp.lacksSpace {
		cp.lacksSpace = false
		cp.picker.Forget()
		cp.db.work.Broadcast()
	}
}

// hasNewGarbageLocked reports whether space is short and much has been deleted since the last sweep
// began.
func (cp *compactor) hasNewGarbageLocked(space *disk.State) bool {
	if !space.IsLow && !cp.lacksSpace {
		return false
	}
	garbage := cp.db.state.Load().version.garbage(cp.db.expiry.horizonLocked())
	cp.sweep.garbage = min(cp.sweep.garbage, garbage)
	return garbage-cp.sweep.garbage > uint64(space.Tables)/newGarbageShare
}

// isSweepUrgentLocked reports whether the sweep precedes the compactions that free no space.
func (cp *compactor) isSweepUrgentLocked(space *disk.State) bool {
	return len(cp.db.state.Load().version.levels[0]) < urgentSweepMaxL0 &&
		(cp.sweep.isUrgent || cp.hasNewGarbageLocked(space))
}

// isSweepBehind reports whether level 0 has grown large during a sweep. A sweep looks up each entry
// in all SSTables of level 0, so further small ones would slow it down until the reserve of disk
// space is used up.
func (cp *compactor) isSweepBehind() bool {
	cp.db.mu.Lock()
	defer cp.db.mu.Unlock()
	return !cp.sweep.began.IsZero() && len(cp.db.state.Load().version.levels[0]) >= behindSweepL0
}

// pickPurgeLocked returns the next job of the sweep, or nil. It starts a sweep if one is due. A
// purge may take the last free space, so it starts only if no other compaction is running.
func (cp *compactor) pickPurgeLocked(space *disk.State, limits *compaction.Limits) *compactionRun {
	db := cp.db
	w := &cp.sweep
	s := cp.db.state.Load()
	if len(cp.running) > 0 {
		return nil
	}

	// Abandon a sweep that is no longer needed.
	if !space.IsLow && !w.isUrgent && len(w.queue) > 0 {
		w.queue = nil
		w.cause.share = 0 // incomplete
	}

	for {
		// Continue the running sweep.
		for len(w.queue) > 0 {
			t := w.queue[0]
			w.queue = w.queue[1:]
			job, step := cp.purgeJobLocked(t, limits)
			if step == compaction.Ready {
				return &compactionRun{Job: job, maxWorkers: 1, purgeShare: purgeShare(space)}
			}
			if db.quarantined[t.Num] == "" { // a corrupt SSTable cannot be purged
				w.cause.share = 0 // t is busy or has been replaced, so sweep again
			}
		}

		if !w.began.IsZero() {
			w.end(space)
		}

		// Start a new sweep if it is needed and may have a different outcome.
		isUrgent := cp.hasNewGarbageLocked(space)
		if !isUrgent && (!space.IsLow || time.Now().Before(w.resumes)) {
			return nil
		}

		cause := sweepCause{
			flushed:   s.flushed(),
			unpinned:  min(s.flushed(), db.snapshots.Oldest()),
			snapshots: db.snapshots.Len() - db.txns.open,
			share:     purgeShare(space),
			spaceBits: bits.Len64(uint64(space.Last)),
			expired:   s.version.expiredUntil(w.cause.expired, limits.Expired),
			estimates: db.valueGarbage.passes,
		}
		if cause.share == purgeAll {
			cause.estimates = 0 // all value files are examined anyway
		}
		if cause == w.cause {
			return nil
		}

		w.garbage = s.version.garbage(limits.Expired)
		w.isUrgent = isUrgent
		// The nil bounds select all keys.
		w.queue = s.version.withValueFiles(s.purgeCandidates(nil, nil, limits.Expired), cause.share)
		w.cause = cause
		w.began = time.Now()
		w.freed = false
	}
}

// expirySweepInterval is the shortest time between two sweeps for entries that keep expiring.
const expirySweepInterval = 5 * time.Second

// expiredUntil returns horizon if local entries may have expired since last, which is its result
// for the previous sweep. Otherwise it returns last.
func (v *version) expiredUntil(last, horizon int64) int64 {
	if time.Duration(horizon-last).Abs() < expirySweepInterval {
		return last
	}
	for _, tables := range v.levels {
		for _, m := range tables {
			if m.Expiry.HasBegun(horizon) && m.Expiry.Last > min(last, horizon) && !m.IsRemote() {
				return horizon
			}
		}
	}
	return last
}

// end ends a sweep. One that has freed nothing is followed by a pause in proportion to its cost.
func (w *sweep) end(space *disk.State) {
	pause := max(time.Since(w.began), measurePause)
	if space.Full == nil {
		pause *= 8
	}
	if w.freed {
		pause = 0
	}

	// A share of 0 means that the sweep was abandoned or has skipped an SSTable. The garbage that
	// it has left then counts as new, so that another sweep starts if compactions lack space.
	if w.freed && w.cause.share == 0 {
		w.garbage = 0
	}

	w.began = time.Time{}
	w.resumes = time.Now().Add(pause)
	w.isUrgent = false
	w.swept.Store(uint64(w.cause.flushed))
}

// purgeCandidates returns the local SSTables in [lo, hi] that may have garbage, oldest first. That
// includes the entries that have expired by horizon.
func (s *readState) purgeCandidates(lo, hi []byte, horizon int64) (all []*sstable.Meta) {
	levels := &s.version.levels
	deleted := s.ranges.Lists()
	for level, tables := range levels {

		for i, t := range tables {
			from, to := t.Smallest.User, t.Largest.User
			mayHaveGarbage := t.Tombstones+t.Shadowed > 0 || t.Expiry.HasBegun(horizon) ||
				len(deleted.Overlapping(from, to)) > 0

			// Any newer SSTable that overlaps t may have replaced some of its entries.
			newerInL0 := levels[0]
			if level == 0 {
				newerInL0 = tables[:i]
			}
			for _, newer := range newerInL0 {
				mayHaveGarbage = mayHaveGarbage || newer.Overlaps(from, to)
			}
			for above := 1; above < level; above++ {
				mayHaveGarbage = mayHaveGarbage || len(levels.Overlaps(above, from, to)) > 0
			}

			if mayHaveGarbage && !t.IsRemote() && t.Overlaps(lo, hi) {
				all = append(all, t)
			}
		}
	}
	slices.Reverse(all)
	return all
}

// purgeRange purges the SSTables with keys from lo to hi, on the caller's goroutine.
func (cp *compactor) purgeRange(ctx context.Context, lo, hi []byte) error {
	return cp.purge(ctx, func(s *readState) []*sstable.Meta {
		return s.purgeCandidates(lo, hi, cp.db.expiry.horizonLocked())
	})
}

// purge purges the SSTables that choose returns, which is called with DB.mu held. If a value file
// (value_files.go) cannot be purged, for example for lack of space, purge continues with the
// others, and returns the reason at the end.
func (cp *compactor) purge(ctx context.Context, choose func(*readState) []*sstable.Meta) error {
	db := cp.db
	defer context.AfterFunc(ctx, db.wake)()

	db.mu.Lock()
	defer db.mu.Unlock()

	queue := choose(db.state.Load())
	var whyKept error
	for len(queue) > 0 {
		if db.closing {
			return ErrClosed
		}
		if err := ctx.Err(); err != nil {
			return err
		}

		job, step := cp.purgeJobLocked(queue[0], cp.limitsLocked())
		// A purge may take the last free space, and must then be the only compaction. The exception
		// is a value file that fits in the ordinary space for the outputs of compactions.
		mustRunAlone := step == compaction.Ready && (job.Level != ValueLevel ||
			int64(job.InputBytes()) > cp.outputSpaceLocked(db.disk.State()))
		mustWait := step == compaction.Blocked || (mustRunAlone && len(cp.running) > 0)
		if db.jobs > 0 && mustWait {
			db.work.Wait()
			continue
		}

		queue = queue[1:]
		if step != compaction.Ready {
			continue
		}

		m := &compactionRun{Job: job, maxWorkers: 1, workers: 1, purgeShare: purgeAll}
		if err := cp.runManualLocked(ctx, m); err != nil {
			return err
		}
		whyKept = cmp.Or(whyKept, m.whyKept)
	}

	if whyKept != nil {
		return fmt.Errorf("compact value files: %w", whyKept)
	}
	return nil
}

// purgeFilter finds the entries of one SSTable that no reader can see, by lookups in the others.
type purgeFilter struct {
	db           *DB
	newer, older version       // the SSTables that are newer and older than the purged one
	snapshots    []sstable.Seq // ascending; the last is the newest visible sequence number
	value        []byte        // buffer
}

// newPurgeFilterLocked returns the filter for the input of a purge, which v must list. It ignores
// entries after visible, because an ingestion is installed before it is visible. The caller holds
// DB.mu and has collected the job's snapshots under it: if the two disagreed, the filter could drop
// a tombstone while the job keeps the value under it.
func (db *DB) newPurgeFilterLocked(v *version, job *compaction.Job, visible sstable.Seq,
) *purgeFilter {
	f := &purgeFilter{db: db, snapshots: append(db.snapshots.Separating(0, visible), visible)}
	level := job.Level
	at := slices.Index(v.levels[job.Level], job.Inputs[0][0])
	copy(f.newer.tables[:level], v.tables[:level])
	copy(f.older.tables[level+1:], v.tables[level+1:])
	if level == 0 {
		f.newer.tables[0] = v.tables[0][:at]
		f.older.tables[0] = v.tables[0][at+1:]
	}
	return f
}

// isObsolete implements compaction.Env.Obsolete. After a failed lookup, the entry is kept.
func (f *purgeFilter) isObsolete(k sstable.Key) bool {
	// The oldest snapshot that could see k decides. If that sees a newer version, so do all others.
	stripe, _ := slices.BinarySearch(f.snapshots, k.Seq())
	if stripe == len(f.snapshots) {
		return false
	}
	if seq, found, _ := f.find(&f.newer, k.User, f.snapshots[stripe]); found && seq > k.Seq() {
		return true
	}

	// A tombstone is also obsolete if no snapshot is older, and it has nothing left to delete.
	if k.Kind() != sstable.KindDelete || stripe > 0 {
		return false
	}
	_, found, err := f.find(&f.older, k.User, sstable.SeqMax)
	return !found && err == nil
}

// find returns the sequence number of the newest version of user in v, up to the sequence number
// at. It ignores range tombstones (0), and fails rather than read the object store (readLocal).
func (f *purgeFilter) find(v *version, user []byte, at sstable.Seq) (
	seq sstable.Seq, found bool, err error,
) {
	defer f.db.readers.Enter().Exit()
	f.value, _, seq, found, err = v.get(f.value[:0], user, sstable.Hash(user), at, 0, readLocal,
		sstable.NoLimit)
	return seq, found && err == nil, err
}

// isWorthPurging reads the input of m, and reports whether a purge would free enough and would fit.
// A purge may use the last budget of disk space, disk.Plan.Last; see diskManager.
func (cp *compactor) isWorthPurging(ctx context.Context, m *compactionRun, e compaction.Env) (
	bool, error,
) {
	garbage, err := compaction.MeasureGarbage(ctx, m.Job, e)
	// Only a purge applies a change of Options.Compression to a value file without garbage.
	converts := m.Level == ValueLevel && !m.background &&
		m.Inputs[0][0].Zstd != cp.db.opts.Compaction.UsesZstd(ValueLevel)
	if err != nil || (garbage < max(m.InputBytes()/m.purgeShare, 1) && !converts) {
		return false, err
	}

	output := int64(m.InputBytes() - garbage)
	fits := output == 0 || output <= cp.db.disk.Measure().Last ||
		output <= cp.db.disk.measureAfterCleanup().Last
	if !fits && m.Level == ValueLevel {
		m.whyKept = errNoSpace
	}
	return fits, nil
}

// checkOutputSpace fails if the next output of m would take the space that flushes need. A purge
// has been checked as a whole, and may use that space.
func (cp *compactor) checkOutputSpace(m *compactionRun) error {
	if m.purgeShare != 0 || cp.db.disk.State().Capacity == 0 {
		return nil
	}
	rest := max(int64(m.InputBytes())-m.written.Load(), 0) // estimate of the output still to come
	fits := func(s *disk.State) bool {
		return s.CompactionSpace-s.Outputs >= min(rest, int64(m.TableBytes))
	}
	if !fits(cp.db.disk.Measure()) && !fits(cp.db.disk.measureAfterCleanup()) {
		return errNoSpace
	}
	return nil
}

// outputSpaceLocked returns the space for the outputs of a new job. Each running job is assumed to
// write as much as it reads.
func (cp *compactor) outputSpaceLocked(s *disk.State) int64 {
	space := s.CompactionSpace
	for m := range cp.running {
		if !m.Move && !m.Drop {
			space -= int64(m.InputBytes())
		}
	}
	return space
}

// compactOrPurge is compactTables, but purges the range if there is no space to merge its levels.
func (cp *compactor) compactOrPurge(ctx context.Context, lo, hi []byte) error {
	if err := cp.db.beginCall(); err != nil {
		return err
	}
	defer cp.db.endCall()

	if pacing.From(ctx) != nil {
		cp.pacedCalls.Add(1)
		defer cp.pacedCalls.Add(-1)
	}

	err := cp.compactTables(ctx, lo, hi, compaction.NewManual)
	if errors.Is(err, errNoSpace) {
		err = cp.purgeRange(ctx, lo, hi)
	}
	if err == nil {
		err = cp.compactValueFiles(ctx, lo, hi)
	}
	if cp.db.disk.State().IsLow {
		cp.db.disk.measureAfterCleanup() // so that the caller can write at once
	}
	return err
}
