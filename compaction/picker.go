package compaction

import (
	"bytes"
	"slices"

	"kvd/sstable"
)

const (
	// pickWindow is the number of tables of a level among which cheapestTable chooses. In
	// TestSimulate with skewed keys, a window of 1 (round robin) writes 13% more than 32, and
	// larger windows save nothing more. With uniform keys, round robin would write 6% less.
	pickWindow = 32
	// maxJobTables limits the size to which expandInputs enlarges a job, as a multiple of the size
	// of a table in the job's target level.
	maxJobTables = 25
	// maxGrandparentTables limits the overlap of a table with the next level, as a multiple of the
	// table size. The overlap determines the cost of compacting that table later.
	maxGrandparentTables = 10
)

// Picker chooses the next job of leveled compaction. Level 0 (L0) holds flushed memtables, newest
// first, and its tables may overlap. In each deeper level, the tables are sorted by key and do not
// overlap. A [Job] merges tables of one level (its upper inputs, Inputs[0]) with the tables that
// they overlap in a deeper level (its lower inputs, Inputs[1]). The outputs replace the inputs, and
// go to that deeper level, the job's target level.
//
// The picker tries three kinds of work, in this order:
//
//  1. A level exceeds its target size. Its score, the ratio of its size to that target, is then at
//     least 1, and the level with the highest score goes first. L0 is also scored by the number of
//     its tables, and is called full if its score is at least 1. L0 merges into the base level,
//     which is the first level below it that is in use; see [Targets].
//  2. A level has too many small tables. Adjacent ones are joined: merged within their level.
//  3. An optional job is earned. The read work that it would save and the garbage that it would
//     reclaim are converted to bytes, which are its credit. The job is earned if that credit pays
//     for the bytes that it rewrites; see [Credit], and the rates in the package comment.
//
// Several jobs may run at once. A table is busy while a running job uses it. A job is blocked if
// one of its inputs is busy, or if it overlaps a running job with the same target level. A job has
// a conflict, and is not picked, if it is blocked or the disk has no space for its outputs.
//
// A table is remote if its data has been moved to an object store. A job has to download it, so the
// picker avoids remote tables, and treats them as busy while the store is unreachable.
//
// The picker keeps a cursor per level, so that compactions rotate through the key space, and caches
// level sizes between calls. Both are only optimizations, and a new Picker also makes correct
// choices. A Picker is not safe for concurrent use.
//
// The methods share three parameters:
//
//   - l, the [Levels], lists the tables of each level.
//   - t, the [Targets], has the target size of each level, and the number of the base level. The
//     levels with numbers less than t.Drain are being emptied, because the tree has shrunk.
//   - o, the [Limits], describes the running jobs, the free disk space and the credit. It may be
//     nil, which means no limits and no credit.
type Picker struct {
	config Config
	cursor [NumLevels][]byte // per level, the largest user key of the last table picked
	sizes  sizeCache

	// These record searches that found no job, so that they are not repeated in the same state.
	noGarbage failedSearch // of pickGarbage, in garbage.go
	noDrop    failedSearch // of PickDrop, in range_deletion.go
}

// NewPicker returns a Picker that uses the given configuration.
func NewPicker(c Config) *Picker { return &Picker{config: c.WithDefaults()} }

// Configure replaces the configuration.
func (p *Picker) Configure(c Config) { p.config = c.WithDefaults() }

// Pick returns the most urgent job that can start now. It returns false if no compaction is needed
// or earned, or if all such jobs have a conflict.
func (p *Picker) Pick(l *Levels, o *Limits) (Job, bool) {
	sizes := p.sizes.update(l)
	targets := p.config.Targets(&sizes)

	if j, ok := p.pickByScore(l, &targets, p.scoresWithoutBusy(l, sizes, &targets, o), o); ok {
		return j, true
	}
	if j, ok := p.pickJoin(l, &targets, &sizes, o); ok { // see small_tables.go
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
			// A blocked L0 is waiting for tables of the base level. A succession of other jobs out
			// of that level could starve L0, so the rest of this loop skips the level. If its score
			// is higher than that of L0, it has been tried already.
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

// pickFullL0 picks a job for a full L0. There are three outcomes:
//
//   - ok is true: j can start.
//   - isBlocked is true: L0 has to wait for busy tables or running jobs. The caller then keeps the
//     base level free for it.
//   - Both are false: the disk has no space for the job of L0, and pickSmallerL0 has found no
//     substitute. The caller may then compact the base level, because a smaller base level makes
//     the job of L0 smaller.
func (p *Picker) pickFullL0(l *Levels, t *Targets, o *Limits) (j Job, ok, isBlocked bool) {
	// pickL0 (l0.go) builds a job from L0 into the base level, and fails if all such jobs are
	// blocked. Here it may choose among all tables of L0, and the nil bounds allow any key range.
	j, ok = p.config.pickL0(l, t, l[0], nil, nil, o)
	if !ok {
		// Remote tables of the base level block L0 for as long as the object store is unreachable.
		// Every table in L0 slows reads, so pickIntraL0 (small_tables.go) joins some of them into
		// one L0 table in the meantime.
		if o != nil && o.IsStoreUnreachable {
			j, ok = p.pickIntraL0(l, t, o)
		}
		return j, ok, !ok
	}

	// L0 can be full because of the number of its tables, even if they hold little data. A join
	// within L0 then reduces that number without rewriting much of the base level.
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
// tries the oldest half of the tables, then the oldest quarter, and so on. They must be the oldest,
// because newer versions must not move below older ones. If no such job is possible, it joins some
// tables within L0, which at least limits their number.
func (p *Picker) pickSmallerL0(l *Levels, t *Targets, o *Limits) (Job, bool) {
	for n := len(l[0]) / 2; n > 0; n /= 2 {
		oldest := l[0][len(l[0])-n:]                        // L0 is ordered newest first
		j, ok := p.config.pickL0(l, t, oldest, nil, nil, o) // in any key range
		if ok && !p.tooExpensive(&j) && o.fits(&j) {
			j.Move = p.isTrivialMove(&j)
			j.Reason = "level 0"
			return j, true
		}
	}
	return p.pickIntraL0(l, t, o)
}

// PickReclaim returns a job that frees disk space, for a disk that is nearly full. It values
// garbage at the higher rate of an idle period, even if writes are in progress.
func (p *Picker) PickReclaim(l *Levels, o *Limits) (Job, bool) {
	sizes := p.sizes.update(l)
	targets := p.config.Targets(&sizes)
	return p.pickGarbage(l, &targets, Credit{IsIdle: true}, o)
}

// preferRangeDeletion returns j, unless j would download remote tables of its output level, and its
// input level has data that a range deletion has deleted. It then returns a job that reclaims this
// data instead (pickDeletedIn in range_deletion.go), provided that the job is earned at the rate of
// an idle period.
//
// The reason is that target sizes are proportional to the size of the tree. After a range deletion,
// the tables that it covers entirely are dropped at once, so the tree and all targets shrink. A
// level may then exceed its target only because of deleted data in its remaining tables, and the
// download would be wasted.
func (p *Picker) preferRangeDeletion(l *Levels, t *Targets, j Job, o *Limits) Job {
	if slices.ContainsFunc(j.Inputs[1], (*sstable.Meta).IsRemote) {
		if reclaim, ok := p.pickDeletedIn(l, t, j.Level, Credit{IsIdle: true}, o); ok {
			return reclaim
		}
	}
	return j
}

// tooExpensive reports whether a job from L0 costs more than a job from a deeper level usually
// does. The cost is the number of bytes that it rewrites in the base level for each byte that it
// moves down. The limit is Config.Multiplier, the size ratio between adjacent levels.
//
// A job is too expensive if L0 holds little data: it is full only by the number of its tables, or
// it is compacted before it is full. An L0 of its target size normally has a cost of at most two,
// which is the ratio to which maxBaseFactor (targets.go) limits the targets of the two levels.
func (p *Picker) tooExpensive(j *Job) bool {
	return tablesBytes(j.Inputs[1]) > uint64(p.config.Multiplier)*tablesBytes(j.Inputs[0])
}

// pickEarned returns an optional job that the credit in o pays for. It prefers to compact L0, which
// also speeds up reads. Otherwise it looks for a job that reclaims garbage.
func (p *Picker) pickEarned(l *Levels, t *Targets, o *Limits) (Job, bool) {
	var c Credit
	if o != nil {
		c = o.Credit
	}
	j, ok := p.pickEarnedL0(l, t, c, o)
	if !ok {
		// The credit from reads was earned in L0, so this job must be paid for by garbage alone.
		j, ok = p.pickGarbage(l, t, Credit{IsIdle: c.IsIdle}, o)
	}
	j.Idle = ok && c.IsIdle
	return j, ok
}

// pickEarnedL0 returns a job that compacts L0 before it is full, if the credit c pays for it. There
// are two sources of such credit:
//
//   - Seeks. Each seek reads a block from every table of L0 in its range, which it would not have
//     to do after the job. c.Wasted is that avoidable read work, converted to bytes.
//   - An idle period, which is a pause in the writes (c.IsIdle). Each byte that the job moves out
//     of L0 then earns credit.
func (p *Picker) pickEarnedL0(l *Levels, t *Targets, c Credit, o *Limits) (Job, bool) {
	if c.Wasted == 0 && !c.IsIdle {
		return Job{}, false
	}

	j, ok := p.config.pickL0(l, t, l[0], nil, nil, o) // among all tables, in any key range
	if !ok {
		return Job{}, false
	}

	// The credit of seeks measures local work, so it cannot pay for the download of remote tables.
	if slices.ContainsFunc(j.Inputs[1], (*sstable.Meta).IsRemote) {
		c.Wasted = 0
	}

	// If the job is too expensive, L0 is small relative to the base level. Its blocks are then
	// mostly in the block cache, where seeks read them cheaply, and the next flush would undo the
	// benefit of the job. The credit of seeks is therefore divided by 32 (cachedDiscount, in
	// credit.go). The exception is a database at rest, which has had no write for five minutes, so
	// that no flush is expected.
	if p.tooExpensive(&j) && !c.IsAtRest {
		c.Wasted /= cachedDiscount
	}

	// The cost is the size of all inputs. The job claims no credit for garbage (0), only for seeks
	// and for the bytes that it moves out of L0.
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

// IsLevelZeroFull reports whether L0 is due for compaction, by its size or its number of tables.
func (p *Picker) IsLevelZeroFull(l *Levels) bool {
	sizes := p.sizes.update(l)
	targets := p.config.Targets(&sizes)
	return p.config.Scores(&sizes, &targets, float64(len(l[0])))[0] >= 1
}

// pickTable picks a job from the given level, which is not L0, into the next level. The job takes
// the cheapest table, and those of its neighbors that add little cost.
func (p *Picker) pickTable(l *Levels, t *Targets, level int, o *Limits) (Job, bool) {
	tables := l[level]
	best, lower := p.cheapestTable(l, level, o)
	if best < 0 {
		return Job{}, false
	}

	limit := maxJobTables * p.config.tableBytes(t, level+1)
	upper := expandInputs(tables, best, lower, l[level+1], limit, o)
	j := makeJob(l, p.config, t, level, level+1, upper, lower)
	// The best table is known to have no conflict, but the job with its neighbors may have one. It
	// then goes ahead without them.
	if len(upper) > 1 && o.conflicts(&j) {
		j = makeJob(l, p.config, t, level, level+1, tables[best:best+1:best+1], lower)
	}

	j.Move = p.isTrivialMove(&j)
	j.Reason = "size"
	if level < t.Drain { // the tree has shrunk, and this level is being emptied
		j.Reason = "drain"
	}

	// The next search in this level starts after the tables of this job.
	last := j.Inputs[0][len(j.Inputs[0])-1]
	p.cursor[level] = append(p.cursor[level][:0], last.Largest.User...)
	return j, true
}

// cheapestTable finds the table that is cheapest to compact from the given level into the next. It
// returns the index of that table, and the tables of the next level that it overlaps. The index is
// -1 if the job of every table would have a conflict.
//
// The candidates are the first pickWindow tables after the cursor that have no conflict. The cost
// of a candidate is the number of bytes that it overlaps in the next level, divided by its own
// size. The bytes of remote tables count remoteCostFactor times.
//
// A tombstone counts double in that size, because compacting it also reclaims the data that it
// deletes. Without this weight, the engine writes 12% more in a workload that deletes an old key
// for each new one and pauses between batches ("churn" in bench/steady).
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

// expandInputs returns the upper inputs of a job: tables[at], and the neighbors that are cheap to
// add. The slice named next is the whole target level, and lower is the part of it that tables[at]
// overlaps. A neighbor is added if it overlaps lower and no other table of the target level. The
// job rewrites lower anyway, so such a neighbor costs only its own size. Neighbors are added only
// while all inputs together have at most limit bytes.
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

	// j.Below has, for each level below the target level, the tables in the job's key range. If
	// there are none, the table may never be compacted again. It is therefore rewritten now if that
	// drops tombstones or compresses it better.
	hasDataBelow := false
	for _, run := range j.Below {
		hasDataBelow = hasDataBelow || len(run) > 0
	}
	if !hasDataBelow {
		return m.Tombstones == 0 && !p.config.wouldShrink(&p.sizes.sizes, j.Target, m)
	}

	// j.Below[0] holds the tables that m overlaps in the level below the target level, which are
	// called its grandparents. If they are too large, m would be expensive to compact later. It is
	// then rewritten instead of moved, which splits it into tables with less overlap.
	return tablesBytes(j.Below[0]) <= maxGrandparentTables*max(j.TableBytes, m.Bytes)
}
