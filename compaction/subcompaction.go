package compaction

import (
	"bytes"

	"kvd/sstable"
)

// part is the user key range [lo, hi) of a subcompaction. [Run] divides a large job into such
// parts, and merges each in its own goroutine. A nil bound is unbounded.
type part struct {
	lo, hi []byte
}

// minPartTables is the minimum size of a part, in output tables. A smaller part does not justify a
// goroutine or the partly filled table with which each part ends.
const minPartTables = 2

// maxParts bounds the memory of a job. Each part reads every L0 input with a 256 KiB buffer, and
// there can be 64 of them when compaction is behind.
const maxParts = 4

// split divides an L0 compaction into at most n parts of similar size. Such a job blocks the base
// level, and rewrites a gigabyte or more in a large tree. Jobs of other levels are not split,
// because several can run concurrently.
//
// Parts are split at table boundaries of the target level, which are the only keys known, so each
// of those tables belongs to one part. If the L0 keys are concentrated at one end, the other parts
// finish early.
func (j *Job) split(n int) []part {
	lower := j.Inputs[1]
	total := tablesBytes(lower)
	if j.Level != 0 || j.TableBytes == 0 {
		n = 1
	} else {
		n = min(n, maxParts, int(total/(minPartTables*j.TableBytes)))
	}

	parts := make([]part, 1, max(n, 1))
	var passed uint64
	for _, m := range lower {
		// The next part starts at m once the tables before m fill their share of the total.
		if len(parts) < n && passed*uint64(n) >= total*uint64(len(parts)) {
			parts[len(parts)-1].hi = m.Smallest.User
			parts = append(parts, part{lo: m.Smallest.User})
		}
		passed += m.Bytes
	}
	return parts
}

// Workers returns the number of goroutines that Run would use if n were allowed.
func (j *Job) Workers(n int) int { return len(j.split(n)) }

// overlapping returns the tables of a sorted run that overlap p.
func (p part) overlapping(run []*sstable.Meta) []*sstable.Meta {
	for len(run) > 0 && p.lo != nil && bytes.Compare(run[0].Largest.User, p.lo) < 0 {
		run = run[1:]
	}
	for n := len(run); n > 0 && !p.belowUpper(run[n-1].Smallest.User); n-- {
		run = run[:n-1]
	}
	return run
}

// seekFirst moves the iterator to the first entry at or after p.lo.
func (p part) seekFirst(it sstable.Iterator) bool {
	if p.lo == nil {
		return it.First()
	}
	return it.SeekGE(p.lo)
}

// belowUpper reports whether user is before the upper bound of p.
func (p part) belowUpper(user []byte) bool { return p.hi == nil || bytes.Compare(user, p.hi) < 0 }
