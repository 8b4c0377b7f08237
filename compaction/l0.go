package compaction

import (
	"bytes"
	"slices"

	"kvd/sstable"
)

const (
	// maxL0JobFactor limits the L0 input of one job, as a multiple of the L0 target, because inputs
	// and outputs both occupy disk space until the job ends. Writes are throttled before L0 exceeds
	// this size.
	maxL0JobFactor = softL0Factor
	// maxL0JobTables limits the number of L0 inputs, because they may all be open at once.
	maxL0JobTables = 256
)

// l0Group is a set of L0 tables that overlaps no other L0 table, and can therefore be compacted
// independently.
type l0Group struct {
	indexes []int // positions in L0
	lo, hi  []byte
	bytes   uint64
	lower   []*sstable.Meta // base level tables that overlap [lo, hi]
}

// l0Groups partitions L0 tables into groups, in key order, and returns the groups that are not
// blocked. Adjacent groups are combined if they fit in one table or overlap the same table of the
// base level.
//
// The base level (t.Base) is the level into which L0 is compacted. A group is blocked if one of its
// inputs is busy, usually in a running job, or if such a job writes to its key range; see [Limits].
func (c Config) l0Groups(l *Levels, t *Targets, tables []*sstable.Meta, o *Limits) []l0Group {
	groups := groupByOverlap(tables)
	unblocked := groups[:0]
	maxJoinBytes := c.maxJoinBytes(t, t.Base)
	for _, g := range groups {
		g.lower = l.Overlaps(t.Base, g.lo, g.hi)
		if o.anyBusy(g.lower...) || o.overlapsRunning(0, t.Base, g.lo, g.hi) ||
			slices.ContainsFunc(g.indexes, func(i int) bool { return o.anyBusy(tables[i]) }) {
			continue
		}

		if n := len(unblocked); n > 0 {
			previous := &unblocked[n-1]
			lower := l.Overlaps(t.Base, previous.lo, g.hi)

			// Compare the bytes of the base level that two jobs would rewrite with those for one.
			// One job rewrites less if the groups share a table, and more if there are tables
			// between them. The difference, together-apart, counts toward the size of the result.
			apart := tablesBytes(previous.lower) + tablesBytes(g.lower)
			together := tablesBytes(lower)
			fitsOneTable := previous.bytes+g.bytes+together-apart <= maxJoinBytes
			isWorthwhile := together < apart || fitsOneTable
			if isWorthwhile && !o.overlapsRunning(0, t.Base, previous.lo, g.hi) &&
				!o.anyBusy(lower...) {
				previous.indexes = append(previous.indexes, g.indexes...)
				previous.hi = g.hi
				previous.bytes += g.bytes
				previous.lower = lower
				continue
			}
		}
		unblocked = append(unblocked, g)
	}
	return unblocked
}

// groupByOverlap partitions L0 tables into the smallest possible groups, in key order. It does not
// set l0Group.lower.
func groupByOverlap(tables []*sstable.Meta) []l0Group {
	order := make([]int, len(tables))
	for i := range order {
		order[i] = i
	}
	slices.SortFunc(order, func(a, b int) int {
		return bytes.Compare(tables[a].Smallest.User, tables[b].Smallest.User)
	})

	var groups []l0Group
	for _, i := range order {
		m := tables[i]
		last := len(groups) - 1
		if last < 0 || bytes.Compare(m.Smallest.User, groups[last].hi) > 0 {
			groups = append(groups, l0Group{lo: m.Smallest.User, hi: m.Largest.User})
			last++
		}
		g := &groups[last]
		g.indexes = append(g.indexes, i)
		g.bytes += m.Bytes
		if bytes.Compare(m.Largest.User, g.hi) > 0 {
			g.hi = m.Largest.User
		}
	}
	return groups
}

// pickL0 returns a job that compacts an L0 group into the base level, or false if every group is
// blocked (see [Picker]). It considers the groups that overlap the user keys [lo, hi], where a nil
// bound is unbounded. It chooses the group with the most tables, and the oldest in a tie.
//
// The argument tables is the part of L0 to choose from. A table may leave L0 only together with
// every older table that overlaps it, directly or transitively, because newer versions must not
// move below older ones. That part must therefore be all of L0, or its oldest tables. Newer tables
// are included up to the job's limits, because leaving them would rewrite the same part of the base
// level twice.
func (c Config) pickL0(l *Levels, t *Targets, tables []*sstable.Meta, lo, hi []byte, o *Limits) (
	Job, bool,
) {
	best := l0Group{}
	for _, g := range c.l0Groups(l, t, tables, o) {
		isAfterRange := hi != nil && bytes.Compare(g.lo, hi) > 0
		if isAfterRange || (lo != nil && bytes.Compare(g.hi, lo) < 0) {
			continue
		}
		// L0 is ordered newest first, so a higher index is an older table.
		if len(g.indexes) > len(best.indexes) ||
			(len(g.indexes) == len(best.indexes) &&
				slices.Max(g.indexes) > slices.Max(best.indexes)) {
			best = g
		}
	}
	if len(best.indexes) == 0 {
		return Job{}, false
	}

	// Take the tables of the group from the oldest on, up to the limits of a job.
	slices.Sort(best.indexes)
	upper := make([]*sstable.Meta, 0, len(best.indexes))
	size := uint64(0)
	for _, i := range slices.Backward(best.indexes) {
		size += tables[i].Bytes
		isTooLarge := len(upper) > 0 && size > maxL0JobFactor*t.Bytes[0]
		if isTooLarge || len(upper) == maxL0JobTables {
			break
		}
		upper = append(upper, tables[i])
	}
	slices.Reverse(upper)

	// A part of the group may overlap fewer tables of the base level.
	if len(upper) < len(best.indexes) {
		lo, hi := span(upper)
		best.lower = l.Overlaps(t.Base, lo, hi)
	}
	return makeJob(l, c, t, 0, t.Base, upper, best.lower), true
}
