package compaction

import (
	"bytes"

	"kvd/sstable"
)

// joinSlack is how many small tables a level may have beyond what its size explains. They are
// joined when there are more, the smallest first: a trickle of tables of equal size is rewritten as
// often as the sixth root of their number, not each time that one comes.
const smallTableSlack = 6

// joinBytes is what tables of the level are joined up to. The cutter must make one table of them,
// or they would be joined for ever: it may end one at half its size where the level has a next one.
func (c Config) maxJoinBytes(t *Targets, level int) uint64 {
	size := c.tableBytes(t, level)
	if level < bottomLevel {
		size /= 2
	}
	return max(size-size/8, 1)
}

// crowded reports whether a level has more tables than its size explains. If so there are
// neighbours small enough to be joined: else each two of them would be larger than joinBytes.
func (c Config) tooManyTables(t *Targets, level, tables int, size uint64) bool {
	return uint64(tables) > 2*size/c.maxJoinBytes(t, level)+smallTableSlack
}

// pickJoin picks neighbours of a crowded level to make one table of: their number is to follow the
// size of the data and not that of flushes, as each costs a file handle and some memory.
func (p *Picker) pickJoin(l *Levels, t *Targets, sizes *Sizes, o *Limits) (Job, bool) {
	for level := bottomLevel; level > 0; level-- {
		if !p.config.tooManyTables(t, level, len(l[level]), sizes[level]) {
			continue
		}
		size := p.config.tableBytes(t, level)
		r := joinLimits{
			maxBytes:    p.config.maxJoinBytes(t, level),
			maxOverlap:  maxGrandparentTables / 2 * size,
			jobOverhead: size / 64,
		}
		tables := r.cheapest(l, level, o)
		if len(tables) < 2 {
			continue
		}
		j := makeJob(l, p.config, t, level, level, tables, nil)
		j.Reason = "small tables"
		if !o.conflicts(&j) {
			return j, true
		}
	}
	return Job{}, false
}

// gather picks tables of level 0, neighbours in age, to make one table of level 0 of them. That is
// for small ones that share keys with much of the base level: each few would rewrite it.
func (p *Picker) pickIntraL0(l *Levels, t *Targets, o *Limits) (Job, bool) {
	r := joinLimits{maxBytes: t.Bytes[0], jobOverhead: p.config.TableBytes / 64}
	tables := r.cheapest(l, 0, o)
	if len(tables) < 2 {
		return Job{}, false
	}
	tables = tables[:min(len(tables), maxL0JobTables)]
	j := makeJob(l, p.config, t, 0, 0, tables, nil)
	j.Reason = "small tables"
	return j, true
}

// runs says which neighbours of a level may be joined.
type joinLimits struct {
	maxBytes    uint64 // bytes that they make at most
	maxOverlap  uint64 // bytes that they cover of the next level at most
	jobOverhead uint64 // what a job costs by itself, in bytes
}

// cheapest returns neighbours to join such that the fewest bytes are rewritten for each table less.
func (r joinLimits) cheapest(l *Levels, level int, o *Limits) (best []*sstable.Meta) {
	tables, next := l[level], []*sstable.Meta(nil)
	if level > 0 && level < bottomLevel {
		next = l[level+1]
	}
	// The run is tables[from:to], and next[low:high] are under it.
	from, low, high, bestCost := 0, 0, 0, 0.0
	var size, under uint64
	for to := 0; to < len(tables); {
		m := tables[to]
		to++
		size += m.Bytes
		for high < len(next) && bytes.Compare(next[high].Smallest.User, m.Largest.User) <= 0 {
			under += next[high].Bytes
			high++
		}
		busy := o.unjoinable(l, level, to-1) || o.anyBusy(m)
		for from < to && (busy || size > r.maxBytes || under > r.maxOverlap) {
			size -= tables[from].Bytes
			from++
			for low < high && from < len(tables) &&
				bytes.Compare(next[low].Largest.User, tables[from].Smallest.User) < 0 {
				under -= next[low].Bytes
				low++
			}
		}
		if to-from < 2 {
			continue
		}
		cost := float64(size+r.jobOverhead) / float64(to-from-1)
		if best == nil || cost < bestCost {
			best, bestCost = tables[from:to:to], cost
		}
	}
	return best
}
