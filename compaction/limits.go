package compaction

import (
	"bytes"

	"kvd/sstable"
)

// Limits are what a new job has to respect. A nil *Limits means that nothing else goes on.
type Limits struct {
	// Busy tells the tables that no job may take: running ones do, or they are damaged. Nil: none.
	Busy func(num uint64) bool
	// Running are the jobs under way. There may be free keys between their inputs, and an output
	// that spans these: no other job may write there.
	Running []*Job
	// Snapshots are the sequence numbers of the live snapshots, ascending. What they see stays.
	Snapshots []sstable.Seq
	// Deleted are the range tombstones that are in force for good, as in Env.
	Deleted RangeTombstones
	// Between returns about how many bytes l[level][i] has of keys in [lower, upper). It is there
	// if Deleted is.
	Between func(level, i int, lower, upper []byte) uint64
	// Away says that the object store does not answer: tables that are there are busy.
	Away bool
	// Leaving tells whether l[level][i] is on its way to the object store. It is not joined with
	// its neighbours, nor is one that is there. Nil: none is.
	Leaving func(level, i int) bool
}

// keepsApart reports whether l[level][i] must not be joined with its neighbours.
func (o *Limits) unjoinable(l *Levels, level, i int) bool {
	return l[level][i].Away() || o != nil && o.Leaving != nil && o.Leaving(level, i)
}

// uses reports whether one of the tables is busy.
func (o *Limits) anyBusy(tables ...*sstable.Meta) bool {
	if o == nil || o.Busy == nil && !o.Away {
		return false
	}
	for _, m := range tables {
		if o.Away && m.Away() || o.Busy != nil && o.Busy(m.Num) {
			return true
		}
	}
	return false
}

// used returns the number and size of those of the tables that are busy.
func (o *Limits) countBusy(tables []*sstable.Meta) (n int, size uint64) {
	for _, m := range tables {
		if o.anyBusy(m) {
			n++
			size += m.Bytes
		}
	}
	return n, size
}

// excludes reports whether a job from level to target that covers the user keys in [lo, hi] would
// get in the way of a running one. Two that take tables of level 0 never share keys, whatever their
// targets are: the later one has newer versions, and could put them below older ones.
func (o *Limits) overlapsRunning(level, target int, lo, hi []byte) bool {
	if o == nil {
		return false
	}
	for _, j := range o.Running {
		if j.Target != target && (j.Level != 0 || level != 0) {
			continue
		}
		if from, to := j.Range(); bytes.Compare(from, hi) <= 0 && bytes.Compare(lo, to) <= 0 {
			return true
		}
	}
	return false
}

// refuses reports whether the job has to wait.
func (o *Limits) conflicts(j *Job) bool {
	lo, hi := j.Range()
	return o.anyBusy(j.Inputs[0]...) || o.anyBusy(j.Inputs[1]...) ||
		o.overlapsRunning(j.Level, j.Target, lo, hi)
}
