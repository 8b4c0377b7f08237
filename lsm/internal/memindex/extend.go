package memindex

import (
	"bytes"
	"math/bits"

	"kvd/sstable"
)

// A [Run] is immutable, and its memtable keeps growing. This file derives a new run that also has
// the nodes written since the last sort, if possible without sorting all nodes again. Each item of
// a run holds a head, eight bytes of its key that decide most comparisons; see runItem in run.go.

const (
	// New nodes are merged into a run by binary search if they are at most 1/mergeFraction of it.
	// Otherwise all nodes are sorted again.
	mergeFraction = 8
	// maxRecent bounds the size of Run.Recent. Every extension copies Recent, and the whole run is
	// copied once per maxRecent entries. For a memtable of 64 MiB, the two costs are about equal.
	maxRecent = 1 << 10
	// copiesPerSort is the number of items that can be copied in the time it takes to sort one.
	copiesPerSort = 16
)

// ExtendRecent is like Extend, for a run that will be extended again. It puts a few new nodes into
// the small run Recent and shares Items, because copying the items of a full memtable takes
// milliseconds.
func (r *Run) ExtendRecent(to uint32, n int, step *SortStep) (next *Run, work int) {
	added := n - len(r.Items) // includes the nodes that are already in r.Recent
	if added > min(maxRecent, len(r.Items)/mergeFraction) {
		return r.Extend(to, n, false, step)
	}

	recent := r.Recent
	if recent == nil {
		recent = &Run{Arena: r.Arena, Start: r.End, End: r.End}
	}
	extended := *r
	extended.Recent, work = recent.Extend(to, max(added, 0), false, step)
	return &extended, work
}

// Extend returns a run with the items of r and the nodes that follow them in the arena, up to the
// word offset to. It also returns the work done, in entries sorted. n is the expected number of
// nodes in the result. isLongLived marks a run that lives as long as its memtable, such as that of
// a flush. [NewRun] explains n, isLongLived and step further.
//
// If there are few new nodes, only those are sorted. With isLongLived set, all nodes are, because a
// flush must detect a node that was corrupted since the previous sort. A new walk of the arena can
// then find another number of nodes than were committed, which the flush checks.
func (r *Run) Extend(to uint32, n int, isLongLived bool, step *SortStep) (next *Run, work int) {
	added := max(n-len(r.Items), 0)
	if isLongLived || added > len(r.Items)/mergeFraction {
		return NewRun(r.Arena, r.Start, to, n, isLongLived, step), n
	}

	// The heads of r start after r.Prefix, so they are of no use if a new key lacks that prefix.
	addedRun := NewRun(r.Arena, r.End, to, added, false, step)
	if len(addedRun.Items) > 0 && !bytes.HasPrefix(addedRun.Prefix, r.Prefix) {
		return NewRun(r.Arena, r.Start, to, n, isLongLived, step), n
	}

	// Merge: for each new item, copy the old items that precede it, and then the item itself.
	merged := &Run{Arena: r.Arena, Prefix: r.Prefix, Start: r.Start, End: to}
	merged.alloc(n, false)
	remaining := r.Items
	for _, item := range addedRun.Items {
		key := r.Arena.Key(item.Node)
		item.Head = sstable.Head(key.User[len(r.Prefix):])
		at := r.find(remaining, item.Head, key)
		merged.Items = append(append(merged.Items, remaining[:at]...), item)
		remaining = remaining[at:]
		step.visited(bits.Len(uint(len(remaining)))) // about the steps of a binary search
	}
	merged.Items = append(merged.Items, remaining...)
	return merged, added + n/copiesPerSort
}
