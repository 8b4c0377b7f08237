package compaction

import (
	"bytes"

	"kvd/sstable"
)

// Step is the state of a manual compaction.
type Step uint8

const (
	Ready   Step = iota // run and install the returned job, then call Next again
	Blocked             // an input is busy; call Next again after a running job ends
	Done
)

// Manual tracks a manual compaction. It compacts a key range, level by level, into the deepest
// non-empty level, and then rewrites the tables there to drop tombstones. It ignores data written
// after it started, so it always terminates. A Manual is not safe for concurrent use.
//
// Next may be called with any later state of the tree, and automatic jobs may run between calls. If
// a job returned by Next fails, start again with a new Manual.
type Manual struct {
	lo, hi      []byte      // inclusive; nil is unbounded
	hiExclusive bool        // hi is not in the range
	maxSeq      sstable.Seq // L0 tables newer than this were flushed after the start
	newest      sstable.Seq // highest sequence number in any level at the start

	level  int    // the level being compacted
	bottom int    // Levels.Bottom when the level was started
	cursor []byte // largest user key compacted in this level; nil at first
	end    []byte // largest user key of the tables in range when the level was started
}

// NewManual plans a compaction of the user keys in [lo, hi], both inclusive, nil meaning open.
// It copies the bounds.
func NewManual(l *Levels, lo, hi []byte) *Manual {
	m := &Manual{lo: bytes.Clone(lo), hi: bytes.Clone(hi)}
	for _, t := range l[0] {
		m.maxSeq = max(m.maxSeq, t.MaxSeq)
	}
	for _, tables := range l {
		for _, t := range tables {
			m.newest = max(m.newest, t.MaxSeq)
		}
	}
	return m
}

// NewManualBefore is like NewManual, but treats upper as exclusive: in the levels below L0, it
// leaves out a table whose first key is upper.
func NewManualBefore(l *Levels, lower, upper []byte) *Manual {
	m := NewManual(l, lower, upper)
	m.hiExclusive = true
	return m
}

// Next returns the next job, if the step is Ready. It ignores Limits.FreeSpace.
func (m *Manual) Next(l *Levels, c Config, o *Limits) (Job, Step) {
	// Tables that are entirely deleted or expired are dropped first, so that no job rewrites them.
	inRange := func(t *sstable.Meta) bool { return t.MaxSeq <= m.newest && t.Overlaps(m.lo, m.hi) }
	if j, ok := o.dropJob(l, inRange); ok {
		return j, Ready
	}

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
		m.startLevel(l, m.level) // an automatic job created a deeper level, so restart this one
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

// startLevel records the key range that the level's tables now occupy. Tables added beyond that
// range are ignored, because otherwise the compaction might never end.
func (m *Manual) startLevel(l *Levels, level int) {
	m.level = level
	m.bottom = l.Bottom()
	m.cursor = nil
	m.end = nil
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

// nextL0Job returns a job that compacts L0 tables in the range into the base level.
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

// nextLevelJob returns a job of bounded size that compacts the tables after the cursor into the
// next level. The job starts with one table, and takes each following one in two cases:
//
//   - The table starts within the job's inputs from the next level, which are rewritten anyway, and
//     the job is still smaller than maxJobTables output tables.
//   - It starts after them, but all inputs together still fit in one output table (maxJoinBytes).
func (m *Manual) nextLevelJob(l *Levels, c Config, t *Targets, o *Limits) (Job, Step) {
	tables := m.remaining(l)
	if len(tables) == 0 {
		return Job{}, Done
	}

	limit := maxJobTables * c.tableBytes(t, m.level+1)
	maxJoinBytes := c.maxJoinBytes(t, m.level+1)
	n := 1
	lower := l.Overlaps(m.level+1, tables[0].Smallest.User, tables[0].Largest.User)
	size := tables[0].Bytes
	for ; n < len(tables); n++ {
		more := l.Overlaps(m.level+1, tables[0].Smallest.User, tables[n].Largest.User)
		startsInLower := len(lower) > 0 &&
			bytes.Compare(tables[n].Smallest.User, lower[len(lower)-1].Largest.User) <= 0
		if startsInLower && size+tablesBytes(lower) >= limit {
			break
		}
		if !startsInLower && size+tables[n].Bytes+tablesBytes(more) > maxJoinBytes {
			break
		}
		size += tables[n].Bytes
		lower = more
	}

	j := makeJob(l, c, t, m.level, m.level+1, tables[:n:n], lower)
	if o.isBlocked(&j) {
		return Job{}, Blocked
	}
	m.cursor = bytes.Clone(tables[n-1].Largest.User)
	return m.finishJob(l, c, j), Ready
}

// nextBottomJob returns a job that rewrites the next bottom-level tables that would shrink, for
// example because a snapshot pinned versions when they were written, or that together fit in one
// table.
func (m *Manual) nextBottomJob(l *Levels, c Config, t *Targets, o *Limits) (Job, Step) {
	for tables := m.remaining(l); len(tables) > 0; tables = tables[1:] {
		// Join as many adjacent tables as fit in one.
		n := 1
		size := tables[0].Bytes
		// at is the index of tables[0] in its level. A table is unjoinable if it is in the object
		// store, or about to move there.
		at := searchSmallest(l[m.level], tables[0].Smallest.User)
		for n < len(tables) && size+tables[n].Bytes <= c.maxJoinBytes(t, m.level) &&
			!o.unjoinable(l, m.level, at) && !o.unjoinable(l, m.level, at+n) {
			size += tables[n].Bytes
			n++
		}

		// A single table is rewritten only if that would change it: it needs another format, or may
		// have entries that are obsolete, deleted by a range tombstone, or expired.
		if n == 1 && !c.needsRewrite(l, m.level, tables[0]) && !o.mayDeleteFrom(tables[0]) &&
			!o.hasExpired(tables[0]) {
			continue
		}

		j := makeJob(l, c, t, m.level, m.level, tables[:n:n], nil)
		if o.isBlocked(&j) {
			return Job{}, Blocked
		}
		m.cursor = bytes.Clone(tables[n-1].Largest.User)
		return m.finishJob(l, c, j), Ready
	}

	return Job{}, Done
}

// remaining returns the tables of the current level that are in the range and after the cursor.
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

// finishJob marks j as manual. It makes j a trivial move if j has a single input, overlaps nothing
// in the target level, and has nothing to drop or compress.
func (m *Manual) finishJob(l *Levels, c Config, j Job) Job {
	j.Reason = "manual"
	j.Move = j.Level != j.Target && len(j.Inputs[0]) == 1 && len(j.Inputs[1]) == 0 &&
		!c.needsRewrite(l, j.Target, j.Inputs[0][0])
	return j
}

// needsRewrite reports whether rewriting m into the level may make it smaller, or converts it to
// a format that older releases can read. Those support neither ingested tables nor zstd.
func (c Config) needsRewrite(l *Levels, level int, m *sstable.Meta) bool {
	if m.Ingested || obsoleteEntries(m) > 0 {
		return true
	}
	if m.Zstd && !c.UsesZstd(bottomLevel) { // zstd has been turned off
		return true
	}
	if !m.Raw && m.Zstd == c.UsesZstd(level) {
		return false // without computing the sizes, which takes O(n) time
	}
	sizes := l.Sizes()
	return c.wouldShrink(&sizes, level, m)
}
