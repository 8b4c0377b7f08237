package compaction

import (
	"bytes"
	"slices"

	"kvd/sstable"
)

const (
	// pickWindow is the number of candidate tables considered, starting at the cursor. In
	// TestSimulate with skewed keys, a window of 1 (round robin) writes 13% more than 32, and
	// larger windows save nothing more. With uniform keys, round robin would write 6% less.
	pickWindow = 32
	// maxJobTables limits input expansion, as a multiple of the target level's table size.
	maxJobTables = 25
	// maxGrandparentTables limits the overlap of a table with the next level, as a multiple of the
	// table size. The overlap determines the cost of compacting that table later.
	maxGrandparentTables = 10
)

// Picker chooses the next job. It keeps a cursor per level, so that compactions rotate through the
// key space, and caches level sizes between calls. Both are only optimizations, and a new Picker
// also makes correct choices. A Picker is not safe for concurrent use.
//
// Concurrent jobs never conflict (see Limits). A job is not picked if one of its inputs is busy, or
// if it overlaps a running job with the same target level.
type Picker struct {
	config Config
	cursor [NumLevels][]byte // largest user key of the last table picked
	sizes  sizeCache

	noGarbage failedSearch // last failed search of pickGarbage
	noDrop    failedSearch // last failed search of PickDrop
}

// NewPicker returns a Picker that uses the given configuration.
func NewPicker(c Config) *Picker { return &Picker{config: c.WithDefaults()} }

// Configure replaces the configuration.
func (p *Picker) Configure(c Config) { p.config = c.WithDefaults() }

// Pick returns the most urgent job that can start now. It returns false if no compaction is needed
// or earned, or if all of them are blocked.
func (p *Picker) Pick(l *Levels, o *Limits) (Job, bool) {
	sizes := p.sizes.update(l)
	all := sizes
	zero := float64(len(l[0]))
	targets := p.config.Targets(&sizes)
	scores := p.config.Scores(&sizes, &targets, zero)
	if o != nil {
		// Exclude busy tables from the scores, because running jobs are about to remove them. Only
		// levels that could be picked are scanned.
		for i := range scores {
			if scores[i] >= 1 {
				n, b := o.countBusy(l[i])
				sizes[i] -= b
				if i == 0 {
					zero -= float64(n)
				}
			}
		}
		scores = p.config.Scores(&sizes, &targets, zero)
	}

	reserved := -1
	for {
		level := 0
		for i := range scores {
			if scores[i] > scores[level] {
				level = i
			}
		}

		if scores[level] < 1 {
			if j, ok := p.pickJoin(l, &targets, &all, o); ok {
				return j, true
			}
			return p.pickEarned(l, &targets, o)
		}

		scores[level] = 0
		if level == 0 {
			if j, ok := p.config.pickL0(l, &targets, l[0], nil, nil, o); ok {
				if p.tooExpensive(&j) {
					if few, ok := p.pickIntraL0(l, &targets, o); ok {
						return few, true
					}
				}

				j.Move = p.isTrivialMove(&j)
				j.Reason = "level 0"
				if o.fits(&j) {
					return j, true
				}
				if j, ok := p.pickSmallerL0(l, &targets, o); ok {
					return j, true
				}
				continue // compacting the base level makes the job smaller
			}

			if o != nil && o.Away { // the outage may be long, so limit read amplification
				if few, ok := p.pickIntraL0(l, &targets, o); ok {
					return few, true
				}
			}

			// L0 is waiting for tables of the base level. Start no other job there, or a succession
			// of such jobs could starve L0.
			reserved = targets.Base
			continue
		}

		if level == reserved {
			continue
		}
		if j, ok := p.pickTable(l, &targets, level, o); ok {
			return p.preferRangeDeletion(l, &targets, j, o), true
		}
	}
}

// pickSmallerL0 picks a job for an L0 that lacks the room to be compacted as a whole. It compacts
// only the oldest tables, or else joins some, which at least limits their number.
func (p *Picker) pickSmallerL0(l *Levels, t *Targets, o *Limits) (Job, bool) {
	for n := len(l[0]) / 2; n > 0; n /= 2 {
		j, ok := p.config.pickL0(l, t, l[0][len(l[0])-n:], nil, nil, o)
		if ok && !p.tooExpensive(&j) && o.fits(&j) {
			j.Move = p.isTrivialMove(&j)
			j.Reason = "level 0"
			return j, true
		}
	}
	return p.pickIntraL0(l, t, o)
}

// PickReclaim returns a job that frees disk space, for a disk that is nearly full.
func (p *Picker) PickReclaim(l *Levels, o *Limits) (Job, bool) {
	sizes := p.sizes.update(l)
	targets := p.config.Targets(&sizes)
	return p.pickGarbage(l, &targets, Credit{IsIdle: true}, o)
}

// preferRangeDeletion returns j, unless j would download remote tables and its level has
// range-deleted data to reclaim. In that case it returns a job that reclaims the data. The level
// may exceed its target only because of that data, since the covered tables in deeper levels have
// already been dropped.
func (p *Picker) preferRangeDeletion(l *Levels, t *Targets, j Job, o *Limits) Job {
	if slices.ContainsFunc(j.Inputs[1], (*sstable.Meta).Away) {
		if frees, ok := p.pickDeletedIn(l, t, j.Level, Credit{IsIdle: true}, o); ok {
			return frees
		}
	}
	return j
}

// tooExpensive reports whether an L0 job rewrites too much of its target level. Jobs of other
// levels rewrite about Multiplier bytes per input byte, and a job for a full L0 rewrites about one.
func (p *Picker) tooExpensive(j *Job) bool {
	return tablesBytes(j.Inputs[1]) > uint64(p.config.Multiplier)*tablesBytes(j.Inputs[0])
}

// pickEarned returns an optional job that the credit pays for. It prefers to compact L0, which also
// speeds up reads.
func (p *Picker) pickEarned(l *Levels, t *Targets, o *Limits) (Job, bool) {
	var c Credit
	if o != nil {
		c = o.Credit
	}
	j, ok := p.pickEarnedL0(l, t, c, o)
	if !ok {
		j, ok = p.pickGarbage(l, t, Credit{IsIdle: c.IsIdle}, o)
	}
	j.Idle = ok && c.IsIdle
	return j, ok
}

func (p *Picker) pickEarnedL0(l *Levels, t *Targets, c Credit, o *Limits) (Job, bool) {
	if c.Wasted == 0 && !c.IsIdle {
		return Job{}, false
	}

	j, ok := p.config.pickL0(l, t, l[0], nil, nil, o)
	if slices.ContainsFunc(j.Inputs[1], (*sstable.Meta).Away) {
		c.Wasted = 0 // local reads do not pay for downloads
	}
	if p.tooExpensive(&j) && !c.IsAtRest {
		c.Wasted /= cachedDiscount
	}
	if !ok || !c.Pays(j.InputBytes(), 0, tablesBytes(j.Inputs[0])) || !o.fits(&j) {
		return Job{}, false
	}

	j.Move = p.isTrivialMove(&j)
	j.Reason = "seeks"
	if c.IsIdle {
		j.Reason = "idle"
	}
	return j, true
}

// IsLevelZeroFull reports whether L0 has reached its target.
func (p *Picker) IsLevelZeroFull(l *Levels) bool {
	sizes := p.sizes.update(l)
	targets := p.config.Targets(&sizes)
	return p.config.Scores(&sizes, &targets, float64(len(l[0])))[0] >= 1
}

// pickTable picks a table to compact into the next level. Among the pickWindow available tables
// after the cursor, it chooses the one with the lowest ratio of overlapping bytes to its own size.
// Tombstones count double, because the data that they delete is also reclaimed. Otherwise the
// workload "churn" of the table of costs writes 12% more with pauses.
func (p *Picker) pickTable(l *Levels, t *Targets, level int, o *Limits) (Job, bool) {
	tables := l[level]
	start := 0
	if p.cursor[level] != nil {
		start = searchAfter(tables, p.cursor[level])
	}

	best := -1
	bestCost := 0.0
	var bestLower []*sstable.Meta
	next, at := l[level+1], 0 // at advances with the candidates
	for n, free := 0, 0; n < len(tables) && free < pickWindow; n++ {
		i := start + n
		if i >= len(tables) {
			i -= len(tables)
		}

		m := tables[i]
		if n == 0 || i == 0 {
			at = searchLargest(next, m.Smallest.User)
		}
		for at < len(next) && bytes.Compare(next[at].Largest.User, m.Smallest.User) < 0 {
			at++
		}

		lower := next[at:]
		lower = lower[:searchAfter(lower, m.Largest.User)]
		candidate := Job{Level: level, Target: level + 1, Inputs: [2][]*sstable.Meta{{m}, lower}}
		if o.conflicts(&candidate) {
			continue
		}

		free++
		worth := float64(m.Bytes) * (1 + float64(m.Tombstones)/float64(max(m.Entries, 1)))
		cost := float64(rewriteCost(lower)) / worth
		if best < 0 || cost < bestCost {
			best = i
			bestCost = cost
			bestLower = slices.Clip(lower)
		}
	}

	if best < 0 {
		return Job{}, false
	}

	limit := maxJobTables * p.config.tableBytes(t, level+1)
	upper := expandInputs(tables, best, bestLower, next, limit, o)
	j := makeJob(l, p.config, t, level, level+1, upper, bestLower)
	if len(upper) > 1 && o.conflicts(&j) {
		j = makeJob(l, p.config, t, level, level+1, tables[best:best+1:best+1], bestLower)
	}

	j.Move = p.isTrivialMove(&j)
	j.Reason = "size"
	if level < t.Drain {
		j.Reason = "drain"
	}
	p.cursor[level] = append(p.cursor[level][:0], j.Inputs[0][len(j.Inputs[0])-1].Largest.User...)
	return j, true
}

// remoteCostFactor is the cost of rewriting a remote table relative to a local one. The table must
// be downloaded, and its cold data then occupies local disk space.
const remoteCostFactor = 10

// rewriteCost returns the size of the tables, with remote tables weighted by remoteCostFactor.
func rewriteCost(tables []*sstable.Meta) uint64 {
	cost := tablesBytes(tables)
	for _, m := range tables {
		if m.Away() {
			cost += (remoteCostFactor - 1) * m.Bytes
		}
	}
	return cost
}

// expandInputs returns tables[at] and the adjacent tables that overlap lower but no other table in
// next. lower is rewritten anyway, so each added table costs only its own size.
func expandInputs(tables []*sstable.Meta, at int, lower, next []*sstable.Meta, limit uint64,
	o *Limits) []*sstable.Meta {
	from, to := at, at+1
	if len(lower) == 0 {
		return tables[from:to:to]
	}

	lo, hi := lower[0].Smallest.User, lower[len(lower)-1].Largest.User
	first := searchLargest(next, lo)
	after := first + len(lower)
	size := tables[at].Bytes + tablesBytes(lower)
	fits := func(m *sstable.Meta) bool {
		if !m.Overlaps(lo, hi) || size+m.Bytes > limit || o.anyBusy(m) {
			return false
		}
		if first > 0 && bytes.Compare(m.Smallest.User, next[first-1].Largest.User) <= 0 {
			return false
		}
		if after < len(next) && bytes.Compare(m.Largest.User, next[after].Smallest.User) >= 0 {
			return false
		}
		size += m.Bytes
		return true
	}

	for to < len(tables) && fits(tables[to]) {
		to++
	}
	for from > 0 && fits(tables[from-1]) {
		from--
	}
	return tables[from:to:to]
}

// isTrivialMove reports whether j can move a single table into a gap in the target level without
// rewriting it. A table is not moved if it would overlap too many grandparent bytes. If there is no
// data below, it is also not moved if a rewrite would drop tombstones or compress it.
func (p *Picker) isTrivialMove(j *Job) bool {
	if len(j.Inputs[0]) != 1 || len(j.Inputs[1]) > 0 {
		return false
	}
	deeper := false
	for _, run := range j.Below {
		deeper = deeper || len(run) > 0
	}
	if !deeper {
		m := j.Inputs[0][0]
		return m.Tombstones == 0 && !p.config.wouldShrink(&p.sizes.sizes, j.Target, m)
	}
	return tablesBytes(j.Below[0]) <= maxGrandparentTables*max(j.TableBytes, j.Inputs[0][0].Bytes)
}

// sizeCache caches the totals of the most recently seen Levels. A changed level usually differs
// from its previous state in one contiguous range, so update compares pointers from both ends and
// sums only the tables in between. This relies on the slices of a Levels being immutable.
type sizeCache struct {
	levels      Levels
	sizes       Sizes
	withGarbage [NumLevels]int // number of tables for which hasGarbage is true
}

func (s *sizeCache) update(l *Levels) Sizes {
	for i := range l {
		was, is := s.levels[i], l[i]
		if len(was) == len(is) && (len(is) == 0 || &was[0] == &is[0]) {
			continue
		}

		for len(was) > 0 && len(is) > 0 && was[0] == is[0] {
			was, is = was[1:], is[1:]
		}
		for len(was) > 0 && len(is) > 0 && was[len(was)-1] == is[len(is)-1] {
			was, is = was[:len(was)-1], is[:len(is)-1]
		}

		s.sizes[i] += tablesBytes(is) - tablesBytes(was)
		for _, m := range is {
			if hasGarbage(m) {
				s.withGarbage[i]++
			}
		}

		for _, m := range was {
			if hasGarbage(m) {
				s.withGarbage[i]--
			}
		}
		s.levels[i] = l[i]
	}

	return s.sizes
}
