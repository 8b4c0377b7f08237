package compaction

import (
	"bytes"
	"math"

	"kvd/sstable"
)

// Several jobs may run concurrently. A job takes all overlapping SSTables of its source and target
// levels, except newer ones in level 0. None of its inputs may belong to a running job, and running
// jobs with the same target level may not overlap ([Limits]). Data therefore cannot overtake a
// running job, and data below a job's target level can only move deeper.

// Snapshots gives the picker access to the open snapshots without copying their list.
type Snapshots interface {
	// FirstIn returns the sequence number of the oldest snapshot in [from, to).
	FirstIn(from, to sstable.Seq) (seq sstable.Seq, ok bool)
	// Released returns a number that changes when a snapshot that FirstIn has returned is closed.
	Released() uint64
}

// Limits holds the constraints on a new job. A nil *Limits imposes none.
type Limits struct {
	// Busy reports whether a table is unavailable as an input, because a running job uses it. If
	// Busy is nil, all tables are available.
	Busy func(num uint64) bool
	// Corrupt reports whether a table cannot be read. It then counts as busy, except for a job that
	// deletes whole tables without reading them. Corrupt may be nil.
	Corrupt func(num uint64) bool
	// Running lists the jobs in progress. Their outputs may span the gaps between their inputs, so
	// no other job may write to those key ranges.
	Running []*Job
	// Snapshots are the open snapshots, or nil. Versions visible to them are retained.
	Snapshots Snapshots
	// Deleted holds the range tombstones that compactions may apply. See Env.Deleted.
	Deleted RangeTombstoneStack
	// Expired is the time up to which compactions may remove expired entries. See Env.Expired.
	Expired int64
	// Between estimates the bytes that l[level][i] holds for keys in [lower, upper). It must be set
	// if Deleted is not empty.
	Between func(level, i int, lower, upper []byte) uint64
	// IsStoreUnreachable indicates that the object store is unreachable. Remote tables then count
	// as busy.
	IsStoreUnreachable bool
	// Leaving reports whether l[level][i] is about to move to the object store. Such tables, like
	// remote ones, are not joined with adjacent tables. Leaving may be nil.
	Leaving func(level, i int) bool
	// Credit decides whether a job that no level target requires is worth its cost; see credit.go.
	Credit Credit
	// FreeSpace is the disk space for the outputs of a job, which are assumed to be as large as its
	// inputs. 0 means no limit. The picker sets LacksSpace if it passes over a job for that reason.
	FreeSpace  uint64
	LacksSpace bool
}

// unjoinable reports whether l[level][i] must not be joined with adjacent small tables (see
// small_tables.go), because it is remote, that is, in the object store, or is about to move there.
func (o *Limits) unjoinable(l *Levels, level, i int) bool {
	if l[level][i].IsRemote() {
		return true
	}
	return o != nil && o.Leaving != nil && o.Leaving(level, i)
}

// anyBusy reports whether any of the tables is unavailable as an input.
func (o *Limits) anyBusy(tables ...*sstable.Meta) bool {
	if o == nil {
		return false
	}
	for _, m := range tables {
		if o.inUse(m) || (o.Corrupt != nil && o.Corrupt(m.Num)) {
			return true
		}
	}
	return false
}

// inUse reports whether m is unavailable even to a job that does not read it.
func (o *Limits) inUse(m *sstable.Meta) bool {
	return (o.IsStoreUnreachable && m.IsRemote()) || (o.Busy != nil && o.Busy(m.Num))
}

// countBusy returns the number and total size of the busy tables.
func (o *Limits) countBusy(tables []*sstable.Meta) (n int, size uint64) {
	for _, m := range tables {
		if o.anyBusy(m) {
			n++
			size += m.Bytes
		}
	}
	return n, size
}

// overlapsRunning reports whether a job from level to target over the user keys [lo, hi] would
// conflict with a running job. Two jobs out of L0 must not overlap even if their targets differ:
// the later job has newer versions and could place them below older ones.
func (o *Limits) overlapsRunning(level, target int, lo, hi []byte) bool {
	if o == nil {
		return false
	}
	for _, j := range o.Running {
		bothLeaveL0 := j.Level == 0 && level == 0
		if j.Target != target && !bothLeaveL0 {
			continue
		}
		if from, to := j.Range(); bytes.Compare(from, hi) <= 0 && bytes.Compare(lo, to) <= 0 {
			return true
		}
	}
	return false
}

// freeSpace returns the disk space for the outputs of a job.
func (o *Limits) freeSpace() uint64 {
	if o == nil || o.FreeSpace == 0 {
		return math.MaxUint64
	}
	return o.FreeSpace
}

// fits reports whether there is disk space for the outputs of j. If not, it sets LacksSpace.
func (o *Limits) fits(j *Job) bool {
	if j.Move || j.InputBytes() <= o.freeSpace() {
		return true
	}
	o.LacksSpace = true
	return false
}

// conflicts reports whether j must wait, for other jobs or for disk space.
func (o *Limits) conflicts(j *Job) bool { return o.isBlocked(j) || !o.fits(j) }

// isBlocked reports whether an input of j is busy, or j overlaps a running job.
func (o *Limits) isBlocked(j *Job) bool {
	lo, hi := j.Range()
	return o.anyBusy(j.Inputs[0]...) || o.anyBusy(j.Inputs[1]...) ||
		o.overlapsRunning(j.Level, j.Target, lo, hi)
}
