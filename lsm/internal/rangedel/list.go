package rangedel

import (
	"bytes"
	"encoding/binary"
	"slices"
	"sync"

	"kvd/compaction"
)

// indexedList is a sorted list of disjoint tombstones with two indexes for its readers: abbreviated
// bounds, which speed up a search, and a runIndex (runs.go), which skips adjacent tombstones. Each
// index is built at its first use, because most lists are merged into others before anything reads
// them; see [Layers].
type indexedList struct {
	list     compaction.RangeTombstones
	*indexes // nil for a short list
}

type indexes struct {
	runsOnce sync.Once
	runs     runIndex

	// A search of the list itself misses the processor's cache twice in each step. abbreviated has
	// the eight bytes of each bound that follow their common prefix: the lower bound of tombstone i
	// at 2i, and the upper one at 2i+1.
	abbreviateOnce sync.Once
	prefix         []byte
	abbreviated    []uint64
}

// minIndexed is the length from which a list repays its indexes.
const minIndexed = 8

func newIndexedList(list compaction.RangeTombstones) indexedList {
	if len(list) < minIndexed {
		return indexedList{list: list}
	}
	return indexedList{list, new(indexes)}
}

// runIndex returns the index of adjacent tombstones, which is nil for a short list.
func (x *indexedList) runIndex() runIndex {
	if x.indexes == nil {
		return nil
	}
	x.runsOnce.Do(func() { x.runs = newRunIndex(x.list) })
	return x.runs
}

// abbreviate builds prefix and abbreviated. The list is sorted, so the common prefix of its first
// and last bound is common to all.
func (x *indexedList) abbreviate() {
	last := x.list[len(x.list)-1]
	first := x.list[0].Lower
	end := last.Upper
	if end == nil {
		end = last.Lower
	}

	n := 0
	for n < min(len(first), len(end)) && first[n] == end[n] {
		n++
	}

	x.prefix = first[:n]
	x.abbreviated = make([]uint64, 0, 2*len(x.list))
	for _, t := range x.list {
		x.abbreviated = append(x.abbreviated, abbreviation(t.Lower[n:]))
		if t.Upper != nil {
			x.abbreviated = append(x.abbreviated, abbreviation(t.Upper[n:]))
		}
	}
}

// abbreviation returns the first eight bytes of key as a number. Different abbreviations are in the
// order of their keys, but different keys may have the same abbreviation.
func abbreviation(key []byte) uint64 {
	var head [8]byte
	copy(head[:], key)
	return binary.BigEndian.Uint64(head[:])
}

// find returns the index of the first tombstone that ends after the given user key, and whether it
// contains that key. It is a faster compaction.RangeTombstones.Find.
func (x *indexedList) find(user []byte) (i int, in bool) {
	if x.indexes == nil {
		return x.list.Find(user)
	}

	x.abbreviateOnce.Do(x.abbreviate)
	rest, hasPrefix := bytes.CutPrefix(user, x.prefix)
	if !hasPrefix {
		return x.list.Find(user)
	}

	// Lower and upper bounds alternate, so a key is inside a tombstone if an odd number of bounds
	// is below it.
	sought := abbreviation(rest)
	below, isTied := slices.BinarySearch(x.abbreviated, sought)
	if !isTied {
		return below / 2, below%2 == 1
	}

	// Some bounds have the same abbreviation as the key. Find a range that includes them all, by
	// doubling, and compare whole keys there.
	ties := 1
	for below+ties < len(x.abbreviated) && x.abbreviated[below+ties] == sought {
		ties *= 2
	}
	i, in = x.list[below/2 : min((below+ties)/2+1, len(x.list))].Find(user)
	return below/2 + i, in
}

// findNear is like find, but faster if the result is hint or next to it, as in a scan.
func (x *indexedList) findNear(user []byte, hint int) (i int, in bool) {
	list := x.list
	for i, steps := hint, 0; steps < 3; steps++ {
		switch {
		case i < len(list) && bytes.Compare(list[i].Lower, user) <= 0:
			if Before(user, list[i].Upper) {
				return i, true
			}
			i++
		case i > 0 && Before(user, list[i-1].Upper):
			i--
		default:
			return i, false
		}
	}
	return x.find(user)
}
