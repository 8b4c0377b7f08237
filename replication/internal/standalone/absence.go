package standalone

import (
	"hash/maphash"
	"math/rand/v2"
)

// absences gives revisions to the absent keys of a standalone node. A revision must change with
// every write of its key, even if the key is created and deleted again, but the node keeps no
// tombstone that could record that. An absent key is therefore assigned a number when its revision
// is first requested, and loses it with the next write.
//
// Memory is bounded by keeping two generations of key hashes. When the recent one is full, the
// older one is discarded. A key that is forgotten in this way, or whose hash collides with that of
// a written key, is reported as changed although it is not; a change is never missed. The caller
// holds versions.mu.
type absences struct {
	seed          maphash.Seed
	last          uint64            // the last number assigned
	recent, older map[uint64]uint64 // the two generations: numbers by key hash
}

const absencesPerGeneration = 64 << 10

// of returns the number of the current absence of a key.
func (a *absences) of(key []byte) uint64 {
	if a.recent == nil {
		// A random start keeps the numbers from repeating after a restart. It leaves room below the
		// two highest bits, which cas.Record.Revision uses.
		a.seed = maphash.MakeSeed()
		a.last = rand.Uint64N(1 << 61)
		a.recent = map[uint64]uint64{}
	}

	hash := maphash.Bytes(a.seed, key)
	if n, ok := a.recent[hash]; ok {
		return n
	}

	n, ok := a.older[hash]
	if !ok {
		a.last++
		n = a.last
	}
	if len(a.recent) == absencesPerGeneration {
		a.older = a.recent
		a.recent = map[uint64]uint64{}
	}
	a.recent[hash] = n
	return n
}

// end records a write of a key, which ends its absence. A later absence gets a new number.
func (a *absences) end(key []byte) {
	if len(a.recent)+len(a.older) == 0 {
		return
	}
	hash := maphash.Bytes(a.seed, key)
	delete(a.recent, hash)
	delete(a.older, hash)
}
