package compaction

import (
	"bytes"
	"slices"

	"kvd/sstable"
)

const (
	// zeroPartShare bounds what one job takes of level 0, in multiples of what it gathers: until a
	// job ends, the disk has its inputs and its outputs. Writers are held back before there is
	// more.
	maxL0JobFactor = softL0Factor
	// zeroPartTables bounds it for small tables: all are read at once.
	maxL0JobTables = 256
)

// group is tables of level 0 that a job may take: no others share keys with them.
type l0Group struct {
	indexes []int // places in the level
	lo, hi  []byte
	bytes   uint64
	lower   []*sstable.Meta // of the base level, with keys from lo to hi
}

// zeroGroups divides tables of level 0 into groups, in the order of their keys. Those that together
// make less than a table, and those that rewrite the same table of the base level, are one group.
func (c Config) l0Groups(l *Levels, t *Targets, tables []*sstable.Meta, o *Limits) []l0Group {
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
	free := groups[:0]
	small := c.maxJoinBytes(t, t.Base)
	for _, g := range groups {
		g.lower = l.Overlaps(t.Base, g.lo, g.hi)
		if o.anyBusy(g.lower...) || o.overlapsRunning(0, t.Base, g.lo, g.hi) ||
			slices.ContainsFunc(g.indexes, func(i int) bool { return o.anyBusy(tables[i]) }) {
			continue
		}
		if n := len(free); n > 0 {
			was := &free[n-1]
			lower := l.Overlaps(t.Base, was.lo, g.hi)
			apart := tablesBytes(was.lower) + tablesBytes(g.lower)
			together := tablesBytes(lower)
			if (together < apart || was.bytes+g.bytes+together-apart <= small) &&
				!o.overlapsRunning(0, t.Base, was.lo, g.hi) && !o.anyBusy(lower...) {
				was.indexes = append(was.indexes, g.indexes...)
				was.hi, was.bytes, was.lower = g.hi, was.bytes+g.bytes, lower
				continue
			}
		}
		free = append(free, g)
	}
	return free
}

// zeroJob merges tables of level 0 with keys in [lo, hi] into the base level: of the groups that
// can go the one of most tables, of equals the oldest. A table may go down only together with every
// older one that shares keys with it, directly or through others; tables are all there are up to
// some age. Newer ones come along, as leaving them would only rewrite the same part of the base
// level twice, unless there are too many for one job.
func (c Config) pickL0(l *Levels, t *Targets, tables []*sstable.Meta, lo, hi []byte, o *Limits) (
	Job, bool,
) {
	best := l0Group{}
	for _, g := range c.l0Groups(l, t, tables, o) {
		if hi != nil && bytes.Compare(g.lo, hi) > 0 || lo != nil && bytes.Compare(g.hi, lo) < 0 {
			continue
		}
		if len(g.indexes) > len(best.indexes) ||
			len(g.indexes) == len(best.indexes) &&
				slices.Max(g.indexes) > slices.Max(best.indexes) {
			best = g
		}
	}
	if len(best.indexes) == 0 {
		return Job{}, false
	}
	slices.Sort(best.indexes)
	upper, size := make([]*sstable.Meta, 0, len(best.indexes)), uint64(0)
	for _, i := range slices.Backward(best.indexes) {
		size += tables[i].Bytes
		if n := len(upper); n > 0 && size > maxL0JobFactor*t.Bytes[0] || n == maxL0JobTables {
			break
		}
		upper = append(upper, tables[i])
	}
	slices.Reverse(upper)
	if len(upper) < len(best.indexes) {
		lo, hi := span(upper)
		best.lower = l.Overlaps(t.Base, lo, hi)
	}
	return makeJob(l, c, t, 0, t.Base, upper, best.lower), true
}
