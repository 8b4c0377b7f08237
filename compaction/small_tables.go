package compaction

import (
	"bytes"

	"kvd/sstable"
)

// smallTableSlack is the number of tables that a level may have beyond those expected for its size.
// Above that, adjacent tables are joined, that is, merged into one table of the same level,
// smallest first. With a steady trickle of n equal tables, data is thus rewritten about n^(1/6)
// times rather than once per new table.
const smallTableSlack = 6

// maxJoinBytes returns the maximum total size of tables that are joined in the level. The
// outputSplitter must produce a single table from them, or they would be joined again forever.
// In every level but the bottom one, the splitter may end an output at half the target size. A
// further eighth is left as a margin.
func (c Config) maxJoinBytes(t *Targets, level int) uint64 {
	size := c.tableBytes(t, level)
	if level < bottomLevel {
		size /= 2
	}
	return max(size-size/8, 1)
}

// tooManyTables reports whether a level has more tables than expected for its size. If so, some
// adjacent pair is small enough to join, because otherwise every pair would exceed maxJoinBytes and
// the level would be larger.
func (c Config) tooManyTables(t *Targets, level, tables int, size uint64) bool {
	return uint64(tables) > 2*size/c.maxJoinBytes(t, level)+smallTableSlack
}

// pickJoin picks adjacent small tables to merge into one. Each table costs a file descriptor and
// memory, so their number must depend on the data size rather than on the number of flushes.
func (p *Picker) pickJoin(l *Levels, t *Targets, sizes *Sizes, o *Limits) (Job, bool) {
	for level := bottomLevel; level > 0; level-- {
		if !p.config.tooManyTables(t, level, len(l[level]), sizes[level]) {
			continue
		}

		size := p.config.tableBytes(t, level)
		// The outputSplitter ends a table of any size once it overlaps maxGrandparentTables tables'
		// worth of the next level. A join is limited to half of that overlap.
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

// pickIntraL0 picks L0 tables that are adjacent in age, to merge into one L0 table. This avoids
// rewriting much of the base level for every few small tables.
func (p *Picker) pickIntraL0(l *Levels, t *Targets, o *Limits) (Job, bool) {
	// The join takes at most a quarter of the free space, because that space must also suffice to
	// rewrite the result later; see purge.
	r := joinLimits{
		maxBytes:    min(t.Bytes[0], o.freeSpace()/4),
		jobOverhead: p.config.TableBytes / 64,
	}
	tables := r.cheapest(l, 0, o)
	if len(tables) < 2 {
		return Job{}, false
	}
	tables = tables[:min(len(tables), maxL0JobTables)]
	j := makeJob(l, p.config, t, 0, 0, tables, nil)
	j.Reason = "small tables"
	return j, true
}

// joinLimits constrains which adjacent tables of a level may be joined.
type joinLimits struct {
	maxBytes    uint64 // total size of the inputs
	maxOverlap  uint64 // overlap with the next level, in bytes
	jobOverhead uint64 // fixed cost of a job, in bytes
}

// cheapest returns the adjacent tables whose join rewrites the fewest bytes per table eliminated.
func (r joinLimits) cheapest(l *Levels, level int, o *Limits) (best []*sstable.Meta) {
	tables := l[level]
	next := []*sstable.Meta(nil)
	if level > 0 && level < bottomLevel {
		next = l[level+1]
	}

	// A window slides over the level, and is kept as long as the limits allow. The candidate is
	// tables[from:to], which has size bytes. It overlaps next[low:high], which has overlap bytes.
	from := 0
	low := 0
	high := 0
	bestCost := 0.0
	var size, overlap uint64
	for to := 0; to < len(tables); {
		m := tables[to]
		to++
		size += m.Bytes
		for high < len(next) && bytes.Compare(next[high].Smallest.User, m.Largest.User) <= 0 {
			overlap += next[high].Bytes
			high++
		}

		// Drop tables from the start until the window is within the limits. If m cannot be joined,
		// because it is remote, about to become remote, or busy, drop all of them, including m.
		isExcluded := o.unjoinable(l, level, to-1) || o.anyBusy(m)
		for from < to {
			if !isExcluded && size <= r.maxBytes && overlap <= r.maxOverlap {
				break
			}
			size -= tables[from].Bytes
			from++
			for low < high && from < len(tables) &&
				bytes.Compare(next[low].Largest.User, tables[from].Smallest.User) < 0 {
				overlap -= next[low].Bytes
				low++
			}
		}

		if to-from < 2 {
			continue
		}

		cost := float64(size+r.jobOverhead) / float64(to-from-1)
		if best == nil || cost < bestCost {
			best = tables[from:to:to]
			bestCost = cost
		}
	}

	return best
}
