package memindex

import (
	"bytes"
	"math/bits"

	"kvd/sstable"
)

const (
	// mergeFraction is the part of a run that is looked for one by one: more are sorted with the
	// rest.
	mergeFraction = 8
	// maxRecent bounds what is kept beside a run. Each look copies that, each maxRecent entries the
	// whole run: both cost about the same for a memtable of 64 MiB.
	maxRecent = 1 << 10
	// copiesPerSort is how many items are copied in the time that it takes to sort one.
	copiesPerSort = 16
)

// ExtendRecent is grow for a run that more will follow. A few new nodes go into a small run beside
// the items, which are shared and not copied: to copy those of a full memtable takes milliseconds.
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

// Extend returns one run of the items of r and of the nodes behind them, up to the word to, and the
// work that it took, in entries sorted. n and lasts are those of NewRun.
//
// Only the new nodes are sorted if they are few. But all are for a flush, which has to find out
// that one was damaged since somebody looked.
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
