package compaction

import (
	"bytes"
	"slices"

	"kvd/sstable"
)

const (
	// pickWindow is how many tables of a level, from the cursor on, compete to be compacted next.
	// In TestSimulate, with skewed keys, 1 (plain round robin) writes 13 % more than 32, and 64 or
	// all tables save nothing more. With uniform keys round robin would write 6 % less.
	pickWindow = 32
	// maxJobTables bounds how far inputs are extended, in tables of the target level.
	maxJobTables = 25
	// maxGrandparentTables bounds the overlap of one table with the level below its own, in
	// tables of its own size: it is what compacting that table will cost later.
	maxGrandparentTables = 10
)

// Picker chooses the next job. It keeps a cursor per level so that all of a level's key range gets
// its turn, and remembers level sizes between calls; both are hints, and a new Picker makes correct
// choices from the start. Used by one goroutine at a time.
//
// Jobs that run at the same time never get in each other's way, see Limits: a job is not picked if
// one of its inputs is busy, or if a job with the same target covers some of its keys.
type Picker struct {
	config Config
	cursor [NumLevels][]byte // largest user key of the table taken last
	sizes  sizeCache

	noGarbage failedSearch // the last one that found nothing
	noDrop    failedSearch // the same of PickDrop
}

// NewPicker returns a Picker for a tree kept in the given shape.
func NewPicker(c Config) *Picker { return &Picker{config: c.WithDefaults()} }

// Pick returns the most urgent job that can start now, or false when the tree is in shape or what
// is out of shape is busy.
func (p *Picker) Pick(l *Levels, o *Limits) (Job, bool) {
	sizes := p.sizes.update(l)
	all, zero := sizes, float64(len(l[0]))
	targets := p.config.Targets(&sizes)
	scores := p.config.Scores(&sizes, &targets, zero)
	if o != nil {
		// What running jobs take is as good as gone. Only levels that would be picked are
		// looked through.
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
			return p.pickGarbage(l, &targets, busyRewriteRatio, o)
		}
		scores[level] = 0
		if level == 0 {
			if j, ok := p.config.pickL0(l, &targets, l[0], nil, nil, o); ok {
				if p.tooExpensive(&j) {
					if few, ok := p.pickIntraL0(l, &targets, o); ok {
						return few, true
					}
				}
				j.Move, j.Reason = p.isTrivialMove(&j), "level 0"
				return j, true
			}
			if o != nil && o.Away { // for long perhaps: let there be few to look into
				if few, ok := p.pickIntraL0(l, &targets, o); ok {
					return few, true
				}
			}
			// Level 0 waits for tables of the base level. Let nobody else take some, or the
			// jobs of the base level could keep it waiting in turns for ever.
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

// beforeFetching returns the job, unless it has to fetch tables from an object store while its
// level has deleted ranges to be freed. It may be too large by these alone: the tables below it
// that they cover have gone at once.
func (p *Picker) preferRangeDeletion(l *Levels, t *Targets, j Job, o *Limits) Job {
	if slices.ContainsFunc(j.Inputs[1], (*sstable.Meta).Away) {
		if frees, ok := p.pickDeletedIn(l, t, j.Level, idleRewriteRatio, o); ok {
			return frees
		}
	}
	return j
}

// dear reports whether the job rewrites more of its target than is worth it. Jobs of other levels
// rewrite about Multiplier bytes for each that they take down; those of a full level 0 about one.
func (p *Picker) tooExpensive(j *Job) bool {
	return tablesBytes(j.Inputs[1]) > uint64(p.config.Multiplier)*tablesBytes(j.Inputs[0])
}

// PickIdle returns a job that the tree does not call for, for when nobody writes: one that merges
// what there is of level 0, because reads gain by it, unless it is dear, as somebody may write
// again; or one that frees garbage.
func (p *Picker) PickIdle(l *Levels, o *Limits) (Job, bool) {
	sizes := p.sizes.update(l)
	targets := p.config.Targets(&sizes)
	j, ok := p.config.pickL0(l, &targets, l[0], nil, nil, o)
	if ok && !p.tooExpensive(&j) {
		j.Move, j.Reason = p.isTrivialMove(&j), "idle"
	} else if j, ok = p.pickGarbage(l, &targets, idleRewriteRatio, o); !ok {
		return Job{}, false
	}
	j.Idle = true
	return j, true
}

// pickTable picks a table of the level to merge into the next one: of the pickWindow tables after
// the cursor, the one that costs the fewest bytes of the next level per byte it brings. Tombstones
// count double, as what they delete is freed too.
func (p *Picker) pickTable(l *Levels, t *Targets, level int, o *Limits) (Job, bool) {
	tables := l[level]
	start := 0
	if p.cursor[level] != nil {
		start = searchAfter(tables, p.cursor[level])
	}
	best, bestCost := -1, 0.0
	var bestLower []*sstable.Meta
	next, at := l[level+1], 0 // at walks along with the candidates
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
			best, bestCost, bestLower = i, cost, slices.Clip(lower)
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

// awayCost is how many times as dear it is to rewrite a table that is in an object store: it is
// fetched for that, and takes room on the disk for what nobody reads.
const remoteCostFactor = 10

// costOf is the cost of rewriting tables, in bytes.
func rewriteCost(tables []*sstable.Meta) uint64 {
	cost := tablesBytes(tables)
	for _, m := range tables {
		if m.Away() {
			cost += (remoteCostFactor - 1) * m.Bytes
		}
	}
	return cost
}

// extend adds neighbours of tables[at] that share keys with lower, the tables of the next level
// that are going to be rewritten anyway, but with no others of that level: they come along for
// the price of their own bytes.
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

// movable reports whether the job can be done without reading or writing a table: one table comes
// down into a gap of the target level. Not if that would make a table that is too costly to
// compact further, nor if rewriting it now would rid the tree of tombstones or compress what stays.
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
		return m.Tombstones == 0 && !(m.Raw && p.config.Compress(&p.sizes.sizes, j.Target))
	}
	return tablesBytes(j.Below[0]) <= maxGrandparentTables*max(j.TableBytes, j.Inputs[0][0].Bytes)
}

// sizeMemo keeps what the tables of the levels seen last add up to. A level that changed differs
// from its predecessor in one stretch, so comparing pointers from both ends and adding up only the
// middle saves the walk over all tables. It relies on the slices of a Levels never being changed.
type sizeCache struct {
	levels      Levels
	sizes       Sizes
	withGarbage [NumLevels]int // tables, see wasteful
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
