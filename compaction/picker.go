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

// Picker chooses the next job of leveled compaction. A job merges tables of one level with the
// tables of a deeper level that they overlap. The picker tries three kinds of work, in this order:
//
//  1. A level exceeds its target size. Its score, the ratio of its size to that target, is then at
//     least 1, and the level with the highest score goes first. Level 0 (L0) merges into the base
//     level, which is the first level below it that is in use; see [Targets].
//  2. A level has too many small tables. Adjacent ones are joined: merged within their level.
//  3. An optional job is earned: the reads that it speeds up and the garbage that it reclaims are
//     worth more than the bytes that it rewrites; see [Credit].
//
// Several jobs may run at once. A table is busy while a running job uses it. A job is blocked, and
// is not picked, if one of its inputs is busy or if it overlaps a running job with the same target
// level; see [Limits].
//
// The picker keeps a cursor per level, so that compactions rotate through the key space, and caches
// level sizes between calls. Both are only optimizations, and a new Picker also makes correct
// choices. A Picker is not safe for concurrent use.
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
	targets := p.config.Targets(&sizes)

	if j, ok := p.pickByScore(l, &targets, p.scoresWithoutBusy(l, sizes, &targets, o), o); ok {
		return j, true
	}
	if j, ok := p.pickJoin(l, &targets, &sizes, o); ok {
		return j, true
	}
	return p.pickEarned(l, &targets, o)
}

// scoresWithoutBusy returns the score of each level. Running jobs are about to remove the busy
// tables from their levels, so those tables do not count.
func (p *Picker) scoresWithoutBusy(l *Levels, sizes Sizes, t *Targets,
	o *Limits) [NumLevels]float64 {
	l0Tables := float64(len(l[0]))
	scores := p.config.Scores(&sizes, t, l0Tables)
	if o == nil {
		return scores
	}

	for level := range scores {
		// A level that scores below 1 is not picked anyway, so its tables need not be scanned.
		if scores[level] >= 1 {
			busyTables, busyBytes := o.countBusy(l[level])
			sizes[level] -= busyBytes
			if level == 0 {
				l0Tables -= float64(busyTables)
			}
		}
	}
	return p.config.Scores(&sizes, t, l0Tables)
}

// pickByScore tries the levels that exceed their targets, from the highest score down, and returns
// the first job that can start.
func (p *Picker) pickByScore(l *Levels, t *Targets, scores [NumLevels]float64,
	o *Limits) (Job, bool) {
	reservedLevel := -1
	for {
		level := 0
		for i := range scores {
			if scores[i] > scores[level] {
				level = i
			}
		}
		if scores[level] < 1 {
			return Job{}, false
		}
		scores[level] = 0 // each level is tried once

		switch level {
		case 0:
			j, ok, isBlocked := p.pickFullL0(l, t, o)
			if ok {
				return j, true
			}
			// A blocked L0 is waiting for tables of the base level. A succession of other jobs on
			// that level could starve L0, so none may start.
			if isBlocked {
				reservedLevel = t.Base
			}
		case reservedLevel:
			// The level is kept free for L0.
		default:
			if j, ok := p.pickTable(l, t, level, o); ok {
				return p.preferRangeDeletion(l, t, j, o), true
			}
		}
	}
}

// pickFullL0 picks a job for an L0 that exceeds its target. If it finds none, isBlocked tells
// whether the cause is a conflict with other tables. Otherwise the cause is a lack of disk space,
// and compacting the base level may help, because that makes the job of L0 smaller.
func (p *Picker) pickFullL0(l *Levels, t *Targets, o *Limits) (j Job, ok, isBlocked bool) {
	j, ok = p.config.pickL0(l, t, l[0], nil, nil, o)
	if !ok {
		// Remote tables of the base level block L0 for as long as the object store is unreachable.
		// Every table in L0 slows reads, so they are joined in the meantime.
		if o != nil && o.IsStoreUnreachable {
			j, ok = p.pickIntraL0(l, t, o)
		}
		return j, ok, !ok
	}

	if p.tooExpensive(&j) {
		if join, ok := p.pickIntraL0(l, t, o); ok {
			return join, true, false
		}
	}

	j.Move = p.isTrivialMove(&j)
	j.Reason = "level 0"
	if !o.fits(&j) {
		j, ok = p.pickSmallerL0(l, t, o)
	}
	return j, ok, false
}

// pickSmallerL0 picks a job for an L0 that lacks the disk space to be compacted as a whole. It
// compacts only the oldest tables, or else joins some, which at least limits their number.
func (p *Picker) pickSmallerL0(l *Levels, t *Targets, o *Limits) (Job, bool) {
	for n := len(l[0]) / 2; n > 0; n /= 2 {
		oldest := l[0][len(l[0])-n:]
		j, ok := p.config.pickL0(l, t, oldest, nil, nil, o)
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

// preferRangeDeletion replaces j, if it would download remote tables, with a job that reclaims
// range-deleted data in the same level. A range deletion drops the tables that it covers in deeper
// levels, which lowers the targets. The level may therefore exceed its target only because of data
// that is already deleted, and the download would be wasted.
func (p *Picker) preferRangeDeletion(l *Levels, t *Targets, j Job, o *Limits) Job {
	if slices.ContainsFunc(j.Inputs[1], (*sstable.Meta).IsRemote) {
		if reclaim, ok := p.pickDeletedIn(l, t, j.Level, Credit{IsIdle: true}, o); ok {
			return reclaim
		}
	}
	return j
}

// tooExpensive reports whether an L0 job rewrites too much of its target level. A job of any other
// level rewrites about Multiplier bytes of its target for each byte that it moves down, and the
// usual job of a full L0 about one. An L0 job is too expensive if it exceeds even the former.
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

// pickEarnedL0 returns a job for an L0 that is below its target, if the credit c pays for it. Such
// credit comes from seeks that had to read L0, or from an idle period.
func (p *Picker) pickEarnedL0(l *Levels, t *Targets, c Credit, o *Limits) (Job, bool) {
	if c.Wasted == 0 && !c.IsIdle {
		return Job{}, false
	}

	j, ok := p.config.pickL0(l, t, l[0], nil, nil, o)
	if !ok {
		return Job{}, false
	}

	// The credit of seeks measures local work, so it cannot pay for the download of remote tables.
	if slices.ContainsFunc(j.Inputs[1], (*sstable.Meta).IsRemote) {
		c.Wasted = 0
	}
	if p.tooExpensive(&j) && !c.IsAtRest {
		c.Wasted /= cachedDiscount
	}
	if !c.Pays(j.InputBytes(), 0, tablesBytes(j.Inputs[0])) || !o.fits(&j) {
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

// pickTable picks a job that compacts a table of level, and those of its neighbors that add little
// cost, into the next level.
func (p *Picker) pickTable(l *Levels, t *Targets, level int, o *Limits) (Job, bool) {
	tables := l[level]
	best, lower := p.cheapestTable(l, level, o)
	if best < 0 {
		return Job{}, false
	}

	limit := maxJobTables * p.config.tableBytes(t, level+1)
	upper := expandInputs(tables, best, lower, l[level+1], limit, o)
	j := makeJob(l, p.config, t, level, level+1, upper, lower)
	// Only the table itself is known to have no conflict.
	if len(upper) > 1 && o.conflicts(&j) {
		j = makeJob(l, p.config, t, level, level+1, tables[best:best+1:best+1], lower)
	}

	j.Move = p.isTrivialMove(&j)
	j.Reason = "size"
	if level < t.Drain {
		j.Reason = "drain"
	}

	last := j.Inputs[0][len(j.Inputs[0])-1]
	p.cursor[level] = append(p.cursor[level][:0], last.Largest.User...)
	return j, true
}

// cheapestTable returns the index of the table of level that is cheapest to compact, and the tables
// of the next level that it overlaps. The index is -1 if every table has a conflict.
//
// The candidates are the first pickWindow tables after the cursor that have no conflict. The cost
// of one is the ratio of the overlapping bytes to its own size. Tombstones count double in that
// size, because the data that they delete is also reclaimed. Otherwise the workload "churn" of the
// table of costs writes 12% more with pauses.
func (p *Picker) cheapestTable(l *Levels, level int, o *Limits) (int, []*sstable.Meta) {
	tables := l[level]
	next := l[level+1]
	start := 0
	if p.cursor[level] != nil {
		start = searchAfter(tables, p.cursor[level])
	}

	best := -1
	bestCost := 0.0
	var bestLower []*sstable.Meta
	firstOverlap := 0 // index in next
	for n, candidates := 0, 0; n < len(tables) && candidates < pickWindow; n++ {
		i := start + n
		if i >= len(tables) {
			i -= len(tables)
		}
		m := tables[i]

		// Both levels are sorted, so firstOverlap only advances. It needs a search just for the
		// first candidate, and after the candidates have wrapped around.
		if n == 0 || i == 0 {
			firstOverlap = searchLargest(next, m.Smallest.User)
		}
		for firstOverlap < len(next) &&
			bytes.Compare(next[firstOverlap].Largest.User, m.Smallest.User) < 0 {
			firstOverlap++
		}
		lower := next[firstOverlap:]
		lower = lower[:searchAfter(lower, m.Largest.User)]

		candidate := Job{Level: level, Target: level + 1, Inputs: [2][]*sstable.Meta{{m}, lower}}
		if o.conflicts(&candidate) {
			continue
		}
		candidates++

		weightedSize := float64(m.Bytes) * (1 + float64(m.Tombstones)/float64(max(m.Entries, 1)))
		cost := float64(rewriteCost(lower)) / weightedSize
		if best < 0 || cost < bestCost {
			best = i
			bestCost = cost
			bestLower = slices.Clip(lower)
		}
	}
	return best, bestLower
}

// remoteCostFactor is the cost of rewriting a remote table relative to a local one. The table must
// be downloaded, and its cold data then occupies local disk space.
const remoteCostFactor = 10

// rewriteCost returns the size of the tables, with remote tables weighted by remoteCostFactor.
func rewriteCost(tables []*sstable.Meta) uint64 {
	cost := tablesBytes(tables)
	for _, m := range tables {
		if m.IsRemote() {
			cost += (remoteCostFactor - 1) * m.Bytes
		}
	}
	return cost
}

// expandInputs returns tables[at] and the adjacent tables that overlap lower but no other table of
// next, the level to which lower belongs. The job rewrites lower anyway, so each added table costs
// only its own size. The job may grow to limit bytes.
func expandInputs(tables []*sstable.Meta, at int, lower, next []*sstable.Meta, limit uint64,
	o *Limits) []*sstable.Meta {
	from, to := at, at+1
	if len(lower) == 0 {
		return tables[from:to:to]
	}

	lo, hi := lower[0].Smallest.User, lower[len(lower)-1].Largest.User
	first := searchLargest(next, lo) // lower is next[first:after]
	after := first + len(lower)
	size := tables[at].Bytes + tablesBytes(lower)
	mayAdd := func(m *sstable.Meta) bool {
		if !m.Overlaps(lo, hi) || size+m.Bytes > limit || o.anyBusy(m) {
			return false
		}
		overlapsEarlier := first > 0 &&
			bytes.Compare(m.Smallest.User, next[first-1].Largest.User) <= 0
		overlapsLater := after < len(next) &&
			bytes.Compare(m.Largest.User, next[after].Smallest.User) >= 0
		return !overlapsEarlier && !overlapsLater
	}

	for to < len(tables) && mayAdd(tables[to]) {
		size += tables[to].Bytes
		to++
	}
	for from > 0 && mayAdd(tables[from-1]) {
		size += tables[from-1].Bytes
		from--
	}
	return tables[from:to:to]
}

// isTrivialMove reports whether j can move a single table into a gap in the target level without
// rewriting it.
func (p *Picker) isTrivialMove(j *Job) bool {
	if len(j.Inputs[0]) != 1 || len(j.Inputs[1]) > 0 {
		return false
	}
	m := j.Inputs[0][0]

	// With no data below it, the table may never be compacted again. It is therefore rewritten now
	// if that drops tombstones or compresses it.
	hasDataBelow := false
	for _, run := range j.Below {
		hasDataBelow = hasDataBelow || len(run) > 0
	}
	if !hasDataBelow {
		return m.Tombstones == 0 && !p.config.wouldShrink(&p.sizes.sizes, j.Target, m)
	}

	// A table that overlaps much of the level below its target, the grandparent level, would be
	// expensive to compact later. A rewrite splits it.
	return tablesBytes(j.Below[0]) <= maxGrandparentTables*max(j.TableBytes, m.Bytes)
}
