package lsm

import (
	"bytes"
	"math/bits"

	"kvd/sstable"
)

const (
	// growShare is the part of a run that is looked for one by one: more are sorted with the rest.
	growShare = 8
	// recentMax bounds what is kept beside a run. Each look copies that, each recentMax entries the
	// whole run: both cost about the same for a memtable of 64 MiB.
	recentMax = 1 << 10
	// copiesASort is how many items are copied in the time that it takes to sort one.
	copiesASort = 16
)

// growBeside is grow for a run that more will follow. A few new nodes go into a small run beside
// the items, which are shared and not copied: to copy those of a full memtable takes milliseconds.
func (r *memRun) growBeside(to uint32, n int, step *sortStep) (next *memRun, work int) {
	fresh := n - len(r.items)
	if fresh > min(recentMax, len(r.items)/growShare) {
		return r.grow(to, n, false, step)
	}
	recent := r.recent
	if recent == nil {
		recent = &memRun{arena: r.arena, start: r.end, end: r.end}
	}
	beside := *r
	beside.recent, work = recent.grow(to, max(fresh, 0), false, step)
	return &beside, work
}

// grow returns one run of the items of r and of the nodes behind them, up to the word to, and the
// work that it took, in entries sorted. n and lasts are those of newMemRun.
//
// Only the new nodes are sorted if they are few. But all are for a flush, which has to find out
// that one was damaged since somebody looked.
func (r *memRun) grow(to uint32, n int, lasts bool, step *sortStep) (next *memRun, work int) {
	fresh := max(n-len(r.items), 0)
	if lasts || fresh > len(r.items)/growShare {
		return newMemRun(r.arena, r.start, to, n, lasts, step), n
	}
	few := newMemRun(r.arena, r.end, to, fresh, false, step)
	if len(few.items) > 0 && !bytes.HasPrefix(few.prefix, r.prefix) {
		return newMemRun(r.arena, r.start, to, n, lasts, step), n
	}
	all := &memRun{arena: r.arena, prefix: r.prefix, start: r.start, end: to}
	all.alloc(n, false)
	left := r.items
	for _, it := range few.items {
		key := r.arena.key(it.node)
		it.head = sstable.Head(key.User[len(r.prefix):])
		at := r.find(left, it.head, key)
		all.items = append(append(all.items, left[:at]...), it)
		left = left[at:]
		step.looked(bits.Len(uint(len(left))))
	}
	all.items = append(all.items, left...)
	return all, fresh + n/copiesASort
}
