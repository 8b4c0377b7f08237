package memindex

import (
	"bytes"
	"math/bits"

	"kvd/sstable"
)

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
	fresh := n - len(r.Items)
	if fresh > min(maxRecent, len(r.Items)/mergeFraction) {
		return r.Extend(to, n, false, step)
	}
	recent := r.Recent
	if recent == nil {
		recent = &Run{Arena: r.Arena, Start: r.End, End: r.End}
	}
	beside := *r
	beside.Recent, work = recent.Extend(to, max(fresh, 0), false, step)
	return &beside, work
}

// Extend returns a run with the items of r and the nodes that follow them, up to word offset to. It
// also returns the work done, in entries sorted. n and lasts are as for NewRun.
//
// If there are few new nodes, only those are sorted. With lasts set, all nodes are, because a flush
// must detect a node that was corrupted since the previous sort.
func (r *Run) Extend(to uint32, n int, lasts bool, step *SortStep) (next *Run, work int) {
	fresh := max(n-len(r.Items), 0)
	if lasts || fresh > len(r.Items)/mergeFraction {
		return NewRun(r.Arena, r.Start, to, n, lasts, step), n
	}

	few := NewRun(r.Arena, r.End, to, fresh, false, step)
	if len(few.Items) > 0 && !bytes.HasPrefix(few.Prefix, r.Prefix) {
		return NewRun(r.Arena, r.Start, to, n, lasts, step), n
	}

	all := &Run{Arena: r.Arena, Prefix: r.Prefix, Start: r.Start, End: to}
	all.alloc(n, false)
	left := r.Items
	for _, it := range few.Items {
		key := r.Arena.Key(it.Node)
		it.Head = sstable.Head(key.User[len(r.Prefix):])
		at := r.find(left, it.Head, key)
		all.Items = append(append(all.Items, left[:at]...), it)
		left = left[at:]
		step.looked(bits.Len(uint(len(left))))
	}
	all.Items = append(all.Items, left...)
	return all, fresh + n/copiesPerSort
}
