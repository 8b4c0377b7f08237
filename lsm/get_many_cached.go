package lsm

import (
	"kvd/compaction"
	"kvd/lsm/internal/memindex"
	"kvd/sstable"
)

const (
	// probeGroup is how many lookups in cached blocks overlap their CPU cache misses.
	probeGroup = 16
	// minProbedKeys is the smallest batch in which the overlap outweighs the extra steps.
	minProbedKeys = 4
)

// readCached is the first pass of MultiGet. It resolves two kinds of keys: those whose value is an
// ordinary put in a cached block, and those that every bloom filter excludes. readLocal looks up
// all other keys again, which wastes the work done here. readCached therefore gives up after a
// group in which it has resolved less than half of the keys.
func (g *batchGet) readCached(values [][]byte) {
	// probe does not apply range tombstones, so it cannot be used if there are any.
	if len(g.keys) < minProbedKeys || len(g.state.ranges) > 0 {
		return
	}

	g.cached = values
	for from := 0; from < len(g.keys); from += probeGroup {
		to := min(from+probeGroup, len(g.keys))
		if resolved := g.probe(from, to); 2*resolved < to-from {
			return
		}
	}
}

// probe implements readCached for one group, and returns how many keys it has resolved. It takes
// each step of a lookup for all keys before the next step, so that their cache misses overlap.
func (g *batchGet) probe(from, to int) (resolved int) {
	keys := g.keys[from:to]
	values := g.cached[from:to]
	cell := g.db.readers.Enter() // protects cached blocks
	defer cell.Exit()

	bottom := g.state.version.bottomTables() // most keys are there
	for _, key := range keys {
		if i := findTable(bottom, key); i < len(bottom) && bottom[i].remote == nil {
			bottom[i].reader.Load().PrefetchProbe(key)
		}
	}

	var probes [probeGroup]sstable.Probe
	for i, key := range keys {
		if g.state.isInMemtable(key, g.seq) {
			continue // readLocal looks it up
		}
		switch t := g.state.version.newestCandidate(key, 0); { // from level 0 down
		case t == nil:
			g.noteAbsent(from + i)
			resolved++
		case t.meta.Expiry.First != 0 || t.meta.ReferencedBytes > 0:
			return resolved // its entries may not be ordinary puts, so probes would be in vain
			// A remote SSTable (see remote_table.go) gets no probe, and is left to the later
			// passes.
		case t.remote == nil:
			t.noteRead()
			probes[i] = t.reader.Load().Probe(key)
		}
	}

	for i, key := range keys {
		probes[i].SearchBlock(key)
	}

	// A key without a probe, or whose block is not cached, yields no value here.
	for i, key := range keys {
		if value, ok := probes[i].Value(key, g.seq); ok {
			own := make([]byte, len(value)) // in this form, the compiler does not clear it first
			copy(own, value)
			values[i] = own
			resolved++
		}
	}
	return resolved
}

// bottomTables returns the SSTables of the deepest level that has any, unless that is level 0.
func (v *version) bottomTables() []*table {
	for level := compaction.NumLevels - 1; level > 0; level-- {
		if len(v.tables[level]) > 0 {
			return v.tables[level]
		}
	}
	return nil
}

func (g *batchGet) noteAbsent(i int) {
	if g.absent == nil {
		g.absent = make([]bool, len(g.keys))
	}
	g.absent[i] = true
}

// isInMemtable reports whether a memtable has a version of user that is not newer than at.
func (s *readState) isInMemtable(user []byte, at sstable.Seq) bool {
	hash := memindex.Hash(user)
	_, _, ok := s.mem.get(user, hash, at)
	for i := 0; !ok && i < len(s.frozen); i++ {
		_, _, ok = s.frozen[i].get(user, hash, at)
	}
	return ok
}
