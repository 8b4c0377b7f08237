package compaction

import (
	"math"
	"slices"

	"kvd/sstable"
)

// ValueLevel stands for the value files wherever a level is expected. It is not part of Levels.
const ValueLevel = NumLevels

// isSortedRun reports whether the tables of a level have disjoint keys. That is true of all levels
// except L0 and ValueLevel. In those two, the files are ordered by age.
func isSortedRun(level int) bool { return level != 0 && level != ValueLevel }

// ValueFiles describes the value files of a database to the picker. A value file is an SSTable
// outside the tree that holds large values, so that compactions of their keys need not rewrite
// them. A value becomes garbage when its key is overwritten or deleted, and only a rewrite of its
// file frees it.
type ValueFiles struct {
	// Files are ordered by sequence number. Their ranges of sequence numbers are disjoint.
	Files []*sstable.Meta
	// Garbage estimates, for each file, the bytes that no reader needs. It must be 0 for a file
	// without garbage, or that file would be rewritten forever.
	Garbage []uint64
	// Obsolete lists the files that are known to be all garbage. They are deleted unread.
	Obsolete []*sstable.Meta
	// FileBytes is the size up to which adjacent files are joined.
	FileBytes uint64
	// GarbageBudget is the disk space that garbage may take in order to save writes.
	GarbageBudget uint64
}

// The longer garbage accumulates, the fewer live values its collection copies. In theory, with
// uniform overwrites, a value is written 2.7 times if a fifth of the files is garbage, and 1.3
// times if half of them is.
const (
	minValueGarbage = 0.2 // this fraction is always tolerated
	maxValueGarbage = 0.5 // up to this fraction is tolerated if it fits in GarbageBudget
	// A file with this fraction of garbage is cheap enough to rewrite in any case.
	cheapValueGarbage = 0.9
)

// ValueJob returns a job that merges adjacent value files into one, so that the ranges of sequence
// numbers stay disjoint. The job cannot tell by itself which values are garbage, so the caller of
// [Run] must set the function Env.Obsolete, which decides that for each value. (It is unrelated to
// ValueFiles.Obsolete, which lists whole files.)
func ValueJob(files ...*sstable.Meta) Job {
	return Job{Level: ValueLevel, Target: ValueLevel, Inputs: [2][]*sstable.Meta{files},
		TableBytes: maxConfigBytes, Reason: "value files"}
}

// Pick returns a job that reclaims garbage or joins small files, within the limits o. The second
// result is false if there is none.
func (v *ValueFiles) Pick(o *Limits) (Job, bool) {
	if files := slices.DeleteFunc(slices.Clone(v.Obsolete), o.inUse); len(files) > 0 {
		j := ValueJob(files...)
		j.Drop = true
		return j, true
	}
	files := v.mostGarbage(o)
	if len(files) == 0 {
		files = v.pickSmallFiles(o)
	}
	j := ValueJob(files...)
	return j, len(files) > 0 && o.fits(&j)
}

// mostGarbage returns the file with the highest fraction of garbage and its similar neighbors, or
// nil if the garbage is tolerable.
func (v *ValueFiles) mostGarbage(o *Limits) []*sstable.Meta {
	best := -1
	var total, garbage float64
	for i, m := range v.Files {
		if o.anyBusy(m) {
			continue
		}
		if m.Bytes > o.freeSpace() {
			// A job is assumed to need as much space as its inputs, so this file is skipped. If it
			// has garbage, LacksSpace tells the engine so. The engine can then purge the file, that
			// is, rewrite it alone, with space only for its live values; see purge.
			o.LacksSpace = o.LacksSpace || v.Garbage[i] > 0
			continue
		}
		total += float64(m.Bytes)
		garbage += float64(v.Garbage[i])
		if best < 0 || v.fraction(i) > v.fraction(best) {
			best = i
		}
	}

	tolerated := min(max(float64(v.GarbageBudget), minValueGarbage*total), maxValueGarbage*total)
	if best < 0 || (garbage <= tolerated && v.fraction(best) < cheapValueGarbage) {
		return nil
	}
	return v.withNeighbors(best, o)
}

// fraction returns the fraction of file i that is garbage.
func (v *ValueFiles) fraction(i int) float64 {
	return float64(v.Garbage[i]) / float64(v.Files[i].Bytes)
}

const (
	// similarGarbage is the fraction of garbage with which a neighbor joins a job, relative to that
	// of the chosen file. It would soon be rewritten anyway.
	similarGarbage = 0.8
	// maxValueJobFiles bounds the read buffers of a job.
	maxValueJobFiles = 8
	// smallValueFiles is how many files are tolerated beyond those expected for their size.
	smallValueFiles = 12
)

// withNeighbors returns file at, and the adjacent files with a similar fraction of garbage whose
// live values fit in the same output.
func (v *ValueFiles) withNeighbors(at int, o *Limits) []*sstable.Meta {
	from, to := at, at+1
	input := v.Files[at].Bytes
	garbage := v.Garbage[at]

	// take adds file i to the totals and returns true, if the job can include it.
	take := func(i int) bool {
		m := v.Files[i]
		if to-from == maxValueJobFiles || v.fraction(i) < similarGarbage*v.fraction(at) {
			return false
		}

		// The inputs must fit in the free space, and their live bytes, which are the inputs minus
		// their garbage, must fit in FileBytes.
		maxInput := min(o.freeSpace(), v.FileBytes+garbage+v.Garbage[i])
		if input+m.Bytes > maxInput || o.anyBusy(m) {
			return false
		}
		input += m.Bytes
		garbage += v.Garbage[i]
		return true
	}

	for to < len(v.Files) && take(to) {
		to++
	}
	for from > 0 && take(from-1) {
		from--
	}
	return v.Files[from:to:to]
}

// pickSmallFiles returns adjacent files to join if there are too many for their size: those whose
// join rewrites the fewest bytes per file eliminated. Only half of FileBytes is used, so that the
// files of ordinary flushes are not joined.
func (v *ValueFiles) pickSmallFiles(o *Limits) (best []*sstable.Meta) {
	// The expected number of files is that of files with a quarter of maxBytes each. No join is
	// needed until there are more than smallValueFiles beyond that.
	maxBytes := max(v.FileBytes/2, 1)
	if uint64(len(v.Files)) <= 4*tablesBytes(v.Files)/maxBytes+smallValueFiles {
		return nil
	}

	bestCost := uint64(math.MaxUint64)
	for from := range v.Files {
		bytes := uint64(0)
		for n, m := range v.Files[from:min(from+maxValueJobFiles, len(v.Files))] {
			bytes += m.Bytes
			if bytes > maxBytes || o.anyBusy(m) {
				break
			}
			if n == 0 || !isBalanced(v.Files[from:from+n+1]) {
				continue
			}
			if cost := bytes / uint64(n); cost < bestCost {
				best = slices.Clip(v.Files[from : from+n+1])
				bestCost = cost
			}
		}
	}

	return best
}

// isBalanced reports whether no file has more than two thirds of the total size. Each join then
// enlarges a value's file by at least half, so the value is rewritten O(log n) times.
func isBalanced(files []*sstable.Meta) bool {
	total := tablesBytes(files)
	return !slices.ContainsFunc(files, func(m *sstable.Meta) bool { return 3*m.Bytes > 2*total })
}
