package lsm

import (
	"sync/atomic"

	"kvd/compaction"
)

// seekCredit triggers compactions by reads. A seek reads one block from each SSTable of level 0,
// which a compaction of that level would avoid. seekCredit adds up this wasted work, in the unit of
// compaction.Credit, until it pays for the compaction. It is safe for concurrent use.
type seekCredit struct {
	earned atomic.Uint64
	wakeAt atomic.Uint64 // the value of earned at which the compactor looks at it again
}

// seekReportBlocks is how many blocks a cursor reports at once, so that concurrent seeks rarely
// write to shared memory.
const seekReportBlocks = 64

func (s *seekCredit) reset() {
	s.earned.Store(0)
	s.wakeAt.Store(0)
}

// noteSeek counts the blocks that a seek reads from level 0.
func (c *cursor) noteSeek() {
	c.wastedBlocks += c.levelZeroTables
	if c.wastedBlocks < seekReportBlocks {
		return
	}

	s := &c.db.compactor.seeks
	earned := s.earned.Add(uint64(c.wastedBlocks) * compaction.BlockCredit)
	c.wastedBlocks = 0

	// Wake the compactor each time the credit has grown by an eighth.
	if at := s.wakeAt.Load(); earned >= at && s.wakeAt.CompareAndSwap(at, earned+earned/8) {
		c.db.wake()
	}
}

// requestCompaction asks for a compaction of the keys from lower to upper, in which a reader has
// stepped over the given number of tombstones. A nil bound is unbounded. It returns immediately.
//
// The compaction starts when no other is due, and does not include memtables. It ends before the
// first job that costs more than readers have wasted on tombstones.
//
// The request is ignored if another is pending or if there are snapshots, which may need the
// deleted data. Readers simply request it again. The snapshots of transactions do not count,
// because they are short and a busy program always has some.
func (cp *compactor) requestCompaction(lower, upper []byte, tombstones int) {
	cp.db.mu.Lock()
	defer cp.db.mu.Unlock()

	hasSnapshots := cp.db.snapshots.Len() > cp.db.txns.open
	if cp.requested != nil || hasSnapshots || cp.db.closing || cp.db.opts.ReadOnly {
		return
	}

	levels := &cp.db.state.Load().version.levels
	deletions := uint64(0)
	for level := range levels {
		for _, t := range levels.Overlaps(level, lower, upper) {
			deletions += t.Tombstones
		}
	}

	if deletions > 0 {
		cp.tombstoneCredit.Wasted += uint64(tombstones) * compaction.TombstoneCredit
		cp.requested = compaction.NewManual(levels, lower, upper)
		cp.db.work.Broadcast()
	}
}

// pickRequestedLocked returns the next job of the compaction that requestCompaction asked for.
func (cp *compactor) pickRequestedLocked(limits *compaction.Limits) (job compaction.Job, ok bool) {
	if cp.requested == nil {
		return job, false
	}

	levels := &cp.db.state.Load().version.levels
	job, step := cp.requested.Next(levels, cp.db.disk.State().Compaction, limits)
	cost := job.InputBytes()
	if job.Move || job.Drop {
		cost = 0
	}

	// Only the work of readers pays for this job, so Pays gets no garbage and no written bytes.
	isAffordable := cost <= limits.FreeSpace && cp.tombstoneCredit.Pays(cost, 0, 0)
	if step == compaction.Done || !isAffordable {
		cp.requested = nil
	}
	if step != compaction.Ready || !isAffordable {
		return job, false
	}
	cp.tombstoneCredit.Wasted -= cost
	return job, true
}
