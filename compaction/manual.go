package compaction

import (
	"bytes"

	"kvd/sstable"
)

// Step is the state of a manual compaction.
type Step uint8

const (
	Ready   Step = iota // a job is returned: run and install it, then ask again
	Blocked             // tables it needs are busy: ask again when a running job has ended
	Done
)

// Manual is the plan of a compaction that was asked for: everything in a range of keys goes down,
// level by level, to the deepest level that has data, and tombstones there are rewritten away.
// What is written while it is under way is left alone, so it ends. Used by one goroutine at a time.
//
// Next may be called on any later state of the tree, with automatic jobs in between. If a job it
// returned fails, start over with a new Manual.
type Manual struct {
	lo, hi      []byte      // inclusive, nil is open
	hiExclusive bool        // hi itself is not in the range
	maxSeq      sstable.Seq // level-0 tables newer than this came later

	level  int
	bottom int    // when the level was entered
	cursor []byte // largest user key that the level is done up to, nil at its start
	end    []byte // largest user key of the level's tables in range when it was entered
}

// NewManual plans a compaction of the user keys in [lo, hi], both inclusive, nil meaning open.
// It copies the bounds.
func NewManual(l *Levels, lo, hi []byte) *Manual {
	m := &Manual{lo: bytes.Clone(lo), hi: bytes.Clone(hi)}
	for _, t := range l[0] {
		m.maxSeq = max(m.maxSeq, t.MaxSeq)
	}
	return m
}

// NewManualBefore is NewManual that leaves alone a table below level 0 which begins with upper.
func NewManualBefore(l *Levels, lower, upper []byte) *Manual {
	m := NewManual(l, lower, upper)
	m.hiExclusive = true
	return m
}

// Next returns the next job, if the step is Ready.
func (m *Manual) Next(l *Levels, c Config, o *Limits) (Job, Step) {
	c = c.WithDefaults()
	sizes := l.Sizes()
	t := c.Targets(&sizes)
	if m.level == 0 {
		if j, step := m.nextL0Job(l, c, &t, o); step != Done {
			return j, step
		}
		m.startLevel(l, t.Base)
	}
	bottom := l.Bottom()
	if bottom > m.bottom {
		m.startLevel(l, m.level) // an automatic job has begun a deeper level: what is done here goes on
	}
	for ; m.level < bottom; m.startLevel(l, m.level+1) {
		if j, step := m.nextLevelJob(l, c, &t, o); step != Done {
			return j, step
		}
	}
	if m.level == bottom && bottom > 0 {
		if j, step := m.nextBottomJob(l, c, &t, o); step != Done {
			return j, step
		}
		m.level++
	}
	return Job{}, Done
}

// enter begins a level: its tables of now are to be done. Later ones do not count, or the plan
// might never end.
func (m *Manual) startLevel(l *Levels, level int) {
	m.level, m.bottom, m.cursor, m.end = level, l.Bottom(), nil, nil
	if level >= NumLevels {
		return
	}
	tables := l.Overlaps(level, m.lo, m.hi)
	if n := len(tables); n > 0 && m.hiExclusive && bytes.Equal(tables[n-1].Smallest.User, m.hi) {
		tables = tables[:n-1]
	}
	if len(tables) > 0 {
		m.end = bytes.Clone(tables[len(tables)-1].Largest.User)
	}
}

// fromZero merges tables of level 0 that share keys into the base level.
func (m *Manual) nextL0Job(l *Levels, c Config, t *Targets, o *Limits) (Job, Step) {
	var tables []*sstable.Meta
	inRange := false
	for _, table := range l[0] {
		if table.MinSeq <= m.maxSeq {
			tables = append(tables, table)
			inRange = inRange || table.Overlaps(m.lo, m.hi)
		}
	}
	if !inRange {
		return Job{}, Done
	}
	j, ok := c.pickL0(l, t, tables, m.lo, m.hi, o)
	if !ok {
		return Job{}, Blocked
	}
	return m.finishJob(l, c, j), Ready
}

// fromLevel merges the next tables after the cursor into the level below, as many as make a job of
// moderate size. A further table comes along if it begins within what the job has of the level
// below, or if all together make no more than one table.
func (m *Manual) nextLevelJob(l *Levels, c Config, t *Targets, o *Limits) (Job, Step) {
	tables := m.remaining(l)
	if len(tables) == 0 {
		return Job{}, Done
	}
	limit, small := maxJobTables*c.tableBytes(t, m.level+1), c.maxJoinBytes(t, m.level+1)
	n, lower := 1, l.Overlaps(m.level+1, tables[0].Smallest.User, tables[0].Largest.User)
	size := tables[0].Bytes
	for ; n < len(tables); n++ {
		more := l.Overlaps(m.level+1, tables[0].Smallest.User, tables[n].Largest.User)
		within := len(lower) > 0 &&
			bytes.Compare(tables[n].Smallest.User, lower[len(lower)-1].Largest.User) <= 0
		if within && size+tablesBytes(lower) >= limit ||
			!within && size+tables[n].Bytes+tablesBytes(more) > small {
			break
		}
		size, lower = size+tables[n].Bytes, more
	}
	j := makeJob(l, c, t, m.level, m.level+1, tables[:n:n], lower)
	if o.conflicts(&j) {
		return Job{}, Blocked
	}
	m.cursor = bytes.Clone(tables[n-1].Largest.User)
	return m.finishJob(l, c, j), Ready
}

// tidy rewrites the next bottom tables that become smaller by it, because of what a snapshot held
// back when they arrived for instance, or that make no more than one table together.
func (m *Manual) nextBottomJob(l *Levels, c Config, t *Targets, o *Limits) (Job, Step) {
	for tables := m.remaining(l); len(tables) > 0; tables = tables[1:] {
		n, size := 1, tables[0].Bytes
		at := searchSmallest(l[m.level], tables[0].Smallest.User)
		for n < len(tables) && size+tables[n].Bytes <= c.maxJoinBytes(t, m.level) &&
			!o.unjoinable(l, m.level, at) && !o.unjoinable(l, m.level, at+n) {
			size += tables[n].Bytes
			n++
		}
		if n == 1 && !c.mayShrink(l, m.level, tables[0]) && !o.mayDeleteFrom(tables[0]) {
			continue
		}
		j := makeJob(l, c, t, m.level, m.level, tables[:n:n], nil)
		if o.conflicts(&j) {
			return Job{}, Blocked
		}
		m.cursor = bytes.Clone(tables[n-1].Largest.User)
		return m.finishJob(l, c, j), Ready
	}
	return Job{}, Done
}

// ahead returns the tables of the current level in the range and after the cursor.
func (m *Manual) remaining(l *Levels) []*sstable.Meta {
	if m.end == nil {
		return nil
	}
	tables := l.Overlaps(m.level, m.lo, m.end)
	if m.cursor != nil {
		tables = tables[searchAfter(tables, m.cursor):]
	}
	return tables
}

// plan makes the job one of the plan. A lone table that meets nothing is moved, unless there is
// something to drop or to compress in it.
func (m *Manual) finishJob(l *Levels, c Config, j Job) Job {
	j.Reason = "manual"
	j.Move = j.Level != j.Target && len(j.Inputs[0]) == 1 && len(j.Inputs[1]) == 0 &&
		!c.mayShrink(l, j.Target, j.Inputs[0][0])
	return j
}

// shrinks reports whether a table of the level may become smaller by being rewritten.
func (c Config) mayShrink(l *Levels, level int, m *sstable.Meta) bool {
	if obsoleteEntries(m) > 0 || !m.Raw {
		return obsoleteEntries(m) > 0
	}
	sizes := l.Sizes()
	return c.Compress(&sizes, level)
}
