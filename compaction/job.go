package compaction

import (
	"bytes"
	"fmt"
	"slices"

	"kvd/sstable"
)

// Job is one compaction. It merges tables of Level, and all overlapping tables of Target, into new
// tables of Target. A Job is valid as long as its input tables are in the tree and no other job
// that shares an input is started, so the caller must mark the Inputs busy until the job is
// installed or abandoned.
//
// If the other inputs have no keys within the range of an input from Target, that table need not be
// rewritten. Before running the job, the caller may remove it from Inputs, although Check rejects
// the job from then on. It must then add the table's first key to Cuts, so that no output spans the
// table.
type Job struct {
	Level, Target int
	// Inputs are the input tables of Level and of Target. L0 tables are ordered newest first.
	// Tables of other levels are adjacent and sorted by key. If Target equals Level, the second
	// list is empty.
	Inputs [2][]*sstable.Meta
	// Below lists the overlapping tables of each level under Target, sorted by key, starting with
	// Target+1. They may contain older versions of the input keys. Outputs are aligned with
	// Below[0], the grandparents; see outputSplitter. Below is empty for a compaction within L0.
	Below [][]*sstable.Meta
	// TableBytes is the target size of an output table.
	TableBytes uint64
	// Cuts are ascending user keys at which outputs must be split. No output contains both a key
	// before a cut and a key at or after it.
	Cuts [][]byte
	// Move marks a trivial move: the single input changes level without being rewritten.
	Move bool
	// Drop marks a delete-only compaction: every entry of the inputs is range-deleted, expired or
	// otherwise obsolete. The inputs are in one level, and are removed without being read.
	Drop bool
	// Idle marks an optional job that was started because writes had stopped; see Credit.
	Idle bool
	// Reason says why the job was picked, in a word or two, for the log.
	Reason string

	lo, hi []byte // Range, cached because the picker needs it repeatedly; see l0.go
}

// makeJob returns a Job with the given inputs and the fields derived from them.
func makeJob(
	l *Levels, c Config, t *Targets, level, target int, upper, lower []*sstable.Meta,
) Job {
	j := Job{Level: level, Target: target, TableBytes: c.tableBytes(t, target)}
	j.Inputs = [2][]*sstable.Meta{upper, lower}
	lo, hi := j.Range()
	j.lo, j.hi = lo, hi
	if target == 0 {
		j.TableBytes = maxConfigBytes // produce a single output
		return j
	}

	j.Below = make([][]*sstable.Meta, 0, bottomLevel-target)
	for i := target + 1; i < NumLevels; i++ {
		j.Below = append(j.Below, l.Overlaps(i, lo, hi))
	}
	return j
}

// Range returns the smallest and largest user key of the inputs.
func (j *Job) Range() (lo, hi []byte) {
	if j.lo != nil {
		return j.lo, j.hi
	}
	lo, hi = span(j.Inputs[0])
	if len(j.Inputs[1]) > 0 {
		low, high := span(j.Inputs[1])
		if lo == nil || bytes.Compare(low, lo) < 0 {
			lo = low
		}
		if hi == nil || bytes.Compare(high, hi) > 0 {
			hi = high
		}
	}
	return lo, hi
}

// Seqs returns the lowest and highest sequence number of the inputs.
func (j *Job) Seqs() (lo, hi sstable.Seq) {
	lo = sstable.SeqMax
	for _, tables := range j.Inputs {
		for _, m := range tables {
			lo, hi = min(lo, m.MinSeq), max(hi, m.MaxSeq)
		}
	}
	return lo, hi
}

// span returns the smallest and largest user key of tables in any order; nil for no tables.
func span(tables []*sstable.Meta) (lo, hi []byte) {
	for i, m := range tables {
		if i == 0 || bytes.Compare(m.Smallest.User, lo) < 0 {
			lo = m.Smallest.User
		}
		if i == 0 || bytes.Compare(m.Largest.User, hi) > 0 {
			hi = m.Largest.User
		}
	}
	return lo, hi
}

// InputBytes returns the size of all inputs.
func (j *Job) InputBytes() uint64 { return tablesBytes(j.Inputs[0]) + tablesBytes(j.Inputs[1]) }

func (j *Job) inputEntries() (n uint64) {
	for _, tables := range j.Inputs {
		for _, m := range tables {
			n += m.Entries
		}
	}
	return n
}

// Change returns the change that installs the outputs of the job. added is Result.Added from Run.
// The Change points to its elements rather than copying them.
func (j *Job) Change(added []sstable.Meta) Change {
	var c Change
	c.Removed[j.Level] = j.Inputs[0]
	if j.Target != j.Level {
		c.Removed[j.Target] = j.Inputs[1]
	}
	if j.Move {
		c.Added[j.Target] = j.Inputs[0]
		return c
	}

	list := make([]*sstable.Meta, len(added))
	for i := range added {
		list[i] = &added[i]
	}
	c.Added[j.Target] = list
	return c
}

// Check verifies the job against the tree on which it will run. The inputs must include all data
// for their keys from Level down to Target, so that newer data never ends up below older data and
// the tables of Target stay disjoint. The picker produces only valid jobs, so Check is needed only
// for tests and assertions.
func (j *Job) Check(l *Levels) error {
	lo, hi := j.Range()
	upLo, upHi := span(j.Inputs[0])
	if len(j.Inputs[0]) == 0 {
		return fmt.Errorf("compaction %v has no inputs", j)
	}
	if j.Target < j.Level || j.Target >= NumLevels {
		return fmt.Errorf("compaction %v has invalid levels: from %d to %d", j, j.Level, j.Target)
	}
	if j.Drop {
		return nil // no data changes level
	}

	if j.Target == 0 {
		at := slices.Index(l[0], j.Inputs[0][0])
		if at < 0 || !slices.Equal(l[0][at:min(at+len(j.Inputs[0]), len(l[0]))], j.Inputs[0]) {
			return fmt.Errorf("compaction %v merges SSTables that are not adjacent in age", j)
		}
		return nil
	}

	if j.Move && (len(j.Inputs[0]) != 1 || len(j.Inputs[1]) > 0) {
		return fmt.Errorf("compaction %v moves more than one SSTable", j)
	}
	if j.omitsTable(l.Overlaps(j.Level, upLo, upHi)) {
		return fmt.Errorf("compaction %v omits overlapping SSTables in level %d", j, j.Level)
	}

	for i := j.Level + 1; i < j.Target; i++ {
		if len(l.Overlaps(i, lo, hi)) > 0 {
			return fmt.Errorf("compaction %v skips over older SSTables in level %d", j, i)
		}
	}

	if j.Target != j.Level && !slices.Equal(l.Overlaps(j.Target, lo, hi), j.Inputs[1]) {
		return fmt.Errorf("compaction %v omits overlapping SSTables in its target level", j)
	}

	for i, run := range j.Below {
		if !slices.Equal(l.Overlaps(j.Target+1+i, lo, hi), run) {
			return fmt.Errorf("compaction %v has an incorrect list of SSTables in level %d",
				j, j.Target+1+i)
		}
	}
	return nil
}

// omitsTable reports whether the job omits a required input. tables are the tables of j.Level in
// the job's key range. An L0 table may be omitted if it is newer than every input that it overlaps.
func (j *Job) omitsTable(tables []*sstable.Meta) bool {
	if j.Level > 0 {
		return !slices.Equal(tables, j.Inputs[0])
	}

	// Both lists are ordered newest first, so the inputs that precede an omitted table are newer.
	unmatched := j.Inputs[0]
	for _, m := range tables {
		if len(unmatched) > 0 && unmatched[0] == m {
			unmatched = unmatched[1:]
			continue
		}
		for _, newer := range j.Inputs[0][:len(j.Inputs[0])-len(unmatched)] {
			if m.Overlaps(newer.Smallest.User, newer.Largest.User) {
				return true
			}
		}
	}
	return len(unmatched) > 0
}

// String prints the job as in "L0->L5 [9 8 7]+[3 4] (level 0)".
func (j Job) String() string {
	var b bytes.Buffer
	fmt.Fprintf(&b, "L%d->L%d %v", j.Level, j.Target, nums(j.Inputs[0]))
	if len(j.Inputs[1]) > 0 {
		fmt.Fprintf(&b, "+%v", nums(j.Inputs[1]))
	}
	if j.Move {
		b.WriteString(" move")
	}
	if j.Drop {
		b.WriteString(" drop")
	}
	if j.Reason != "" {
		fmt.Fprintf(&b, " (%s)", j.Reason)
	}
	return b.String()
}

func nums(tables []*sstable.Meta) []uint64 {
	out := make([]uint64, len(tables))
	for i, m := range tables {
		out[i] = m.Num
	}
	return out
}
