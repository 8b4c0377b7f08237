package lsm

import (
	"bytes"
	"cmp"
	"slices"
	"sync/atomic"
	"unsafe"

	"kvd/lsm/procs"
	"kvd/sstable"
	"kvd/sstable/offheap"
)

// memRun is an immutable sorted list of nodes of a memtable: what was in it when somebody asked for
// its order.
type memRun struct {
	arena  *arena
	prefix []byte // common to all keys; lives in the arena
	items  []runItem
	start  uint32         // the word of the first node of the items
	end    uint32         // the word behind the last one
	recent *memRun        // of the few nodes behind end; nil if there are none, and if it is final
	last   sstable.Seq    // it has every entry of the memtable up to here
	final  bool           // later ones are in the list
	memory offheap.Memory // of items; empty if they are in the Go heap
}

// covers reports whether no entry up to seq is missing from run and list.
func (r *memRun) covers(seq sstable.Seq) bool { return r != nil && (r.final || r.last >= seq) }

// entries is how many it has, with the recent ones.
func (r *memRun) entries() int {
	if r.recent == nil {
		return len(r.items)
	}
	return len(r.items) + len(r.recent.items)
}

// runItem is a node with the first eight bytes of its key after the prefix: most comparisons do
// not touch the node.
type runItem struct {
	head uint64
	node uint32
}

// newMemRun sorts the nodes in the words [from, to) of an arena, all of which must be complete.
// n is how many there should be; damage to the memory can make it more or fewer.
//
// If the run is to live as long as its memtable, a large one is off the Go heap, until free. It is
// 8 MB for a memtable of 64 MiB, and as much to sort with: a third of the garbage of writing 100
// bytes at a time.
//
// A flush yields between steps: while it did not, timers of its processor were late by 12 ms, and
// overwrites longer than 20 ms were 103 of 9 million, not 76.
func newMemRun(a *arena, from, to uint32, n int, lasts bool, step *sortStep) *memRun {
	r := &memRun{arena: a, start: from, end: to}
	spare := r.alloc(n, lasts)
	sorted := true
	var last sstable.Key
	for node := from; node < to; node = a.after(node) {
		key := a.key(node)
		if len(r.items) == 0 {
			r.prefix = key.User
		} else {
			r.prefix = r.prefix[:sstable.CommonPrefix(r.prefix, key.User)]
			sorted = sorted && sstable.Compare(last, key) < 0
		}
		last = key
		r.items = append(r.items, runItem{node: node})
		step.looked(1)
	}
	for i := range r.items {
		r.items[i].head = sstable.Head(a.key(r.items[i].node).User[len(r.prefix):])
		step.looked(1)
	}
	if !sorted {
		r.sort(r.items, spare, 0, step)
	}
	if half := int64(len(r.memory.Bytes)) / 2; half > 0 {
		r.memory.Release(half, 2*half)
	}
	return r
}

// A step of a sort takes some 200 us: to look at so many nodes, which are seldom cached, or to move
// so many items. Counted item by item, moving took 15 % longer. A merge yields four times as often;
// on a busy machine each yield may be a wait, and a sort is what its whole flush waits for.
const (
	nodesAStep = 4 << 10
	itemsAStep = 64 << 10

	radixFrom = 1 << 10 // items; fewer are sorted by comparing their heads
	depthMost = 8       // long keys that are each the beginning of the next would take for ever
)

// sortStep is the present step of a sort.
type sortStep struct {
	yielder *procs.Yielder
	awaited *atomic.Int32
	nodes   int // looked at
	yields  int // so far; for tests
}

func (s *sortStep) looked(nodes int) {
	if s.nodes += nodes; s.nodes >= nodesAStep {
		s.end()
	}
}

// moved is for at most itemsAStep.
func (s *sortStep) moved(items int) { s.looked(items / (itemsAStep / nodesAStep)) }

// end yields, unless somebody who reads waits for the sort.
func (s *sortStep) end() {
	s.nodes = 0
	if s.yielder != nil && s.awaited.Load() == 0 {
		s.yielder.Yield()
		s.yields++
	}
}

// alloc makes room for n items. If it is off the heap, there is as much to sort with.
func (r *memRun) alloc(n int, lasts bool) (spare []runItem) {
	const mapped = 1 << 20 // less is not worth a mapping of its own
	if bytes := 2 * int64(n) * int64(unsafe.Sizeof(runItem{})); lasts && bytes >= mapped {
		if m, err := offheap.Alloc(bytes, mapped); err == nil {
			r.memory = m
			both := unsafe.Slice((*runItem)(unsafe.Pointer(unsafe.SliceData(m.Words))), 2*n)
			r.items, spare = both[:0:n], both[n:]
			return spare
		}
	}
	r.items = make([]runItem, 0, n)
	return nil
}

// free lets go of the memory. Nobody may read the run any more.
func (r *memRun) free() {
	r.items = nil
	r.memory.Free()
}

// sort orders items by their heads, and those of equal heads by what follows: depth is how often
// they had equal ones. It works in spare if that is large enough.
func (r *memRun) sort(items, spare []runItem, depth int, step *sortStep) {
	if len(spare) < len(items) && len(items) >= radixFrom {
		spare = make([]runItem, len(items))
	}
	sortHeads(items, spare, step)
	for from := 0; from < len(items); {
		to := from + 1
		for to < len(items) && items[to].head == items[from].head {
			to++
		}
		if to-from > 1 {
			r.sortAlike(items[from:to], spare, depth+1, step)
		}
		from = to
	}
}

// sortHeads orders items by their heads: many with a radix sort, which passes over bytes that are
// the same in all. That works in spare.
func sortHeads(items, spare []runItem, step *sortStep) {
	if len(items) < radixFrom {
		slices.SortFunc(items, func(a, b runItem) int { return cmp.Compare(a.head, b.head) })
		return
	}
	all, spare := items, spare[:len(items)]
	var differ uint64
	for i := range items {
		differ |= items[i].head ^ items[0].head
	}
	for shift := 0; shift < 64; shift += 8 {
		if differ>>shift&0xff == 0 {
			continue
		}
		var starts [256]int
		for some := range slices.Chunk(items, itemsAStep) {
			for i := range some {
				starts[some[i].head>>shift&0xff]++
			}
			step.moved(len(some))
		}
		at := 0
		for b, n := range starts {
			starts[b] = at
			at += n
		}
		for some := range slices.Chunk(items, itemsAStep) {
			for i := range some {
				b := some[i].head >> shift & 0xff
				spare[starts[b]] = some[i]
				starts[b]++
			}
			step.moved(len(some))
		}
		items, spare = spare, items
	}
	copy(all, items) // onto itself after an even number of passes
}

// sortAlike orders items of equal heads by heads that begin where their keys differ: to compare the
// keys would be to look at each of them many times, and they are seldom cached.
func (r *memRun) sortAlike(items, spare []runItem, depth int, step *sortStep) {
	if depth > depthMost {
		slices.SortFunc(items, func(a, b runItem) int {
			step.looked(2)
			return sstable.Compare(r.arena.key(a.node), r.arena.key(b.node))
		})
		return
	}
	head, first := items[0].head, r.arena.key(items[0].node).User
	same, areSame := len(first), true // bytes that the keys begin with, and whether that is all
	for _, it := range items[1:] {
		user := r.arena.key(it.node).User
		same = min(same, sstable.CommonPrefix(first, user))
		areSame = areSame && same == len(first) && same == len(user)
		step.looked(1)
	}
	for i := range items {
		key := r.arena.key(items[i].node)
		if items[i].head = ^key.Trailer; !areSame {
			items[i].head = shortHead(key.User[same:])
		}
		step.looked(1)
	}
	if areSame {
		sortHeads(items, spare, step)
	} else {
		r.sort(items, spare, depth, step)
	}
	for i := range items {
		items[i].head = head
	}
}

// shortHead is a head of seven bytes and the length up to eight. Where it is the same in two keys,
// they have seven more bytes in common or are the same.
func shortHead(p []byte) uint64 { return sstable.Head(p)&^0xff | uint64(min(len(p), 8)) }

// seek returns the index of the first item at or after key.
func (r *memRun) seek(key sstable.Key) int {
	user := key.User
	if len(r.items) == 0 {
		return 0
	}
	rest, ok := bytes.CutPrefix(user, r.prefix)
	if !ok {
		if bytes.Compare(user, r.prefix) < 0 {
			return 0
		}
		return len(r.items)
	}
	return r.find(r.items, sstable.Head(rest), key)
}

// find returns the index of the first of some items at or after key, whose head is given.
func (r *memRun) find(items []runItem, head uint64, key sstable.Key) int {
	lo, hi := 0, len(items)
	for lo < hi {
		mid := int(uint(lo+hi) >> 1)
		it := &items[mid]
		if it.head < head ||
			it.head == head && sstable.Compare(r.arena.key(it.node), key) < 0 {
			lo = mid + 1
		} else {
			hi = mid
		}
	}
	return lo
}

// runIter walks a memRun. It needs no Close; whoever uses it keeps the memtable referenced. Keys
// and values live in the arena and stay valid as long as that reference.
type runIter struct {
	run *memRun
	seq sstable.Seq // SeekGE passes over the versions of its key that are newer
	at  int         // out of bounds when exhausted
}

var _ sstable.Iterator = (*runIter)(nil)

func (it *runIter) move(to int) bool {
	it.at = to
	return uint(to) < uint(len(it.run.items))
}

func (it *runIter) node() uint32 { return it.run.items[it.at].node }

func (it *runIter) First() bool { return it.move(0) }
func (it *runIter) Last() bool  { return it.move(len(it.run.items) - 1) }

func (it *runIter) SeekGE(user []byte) bool {
	return it.move(it.run.seek(sstable.MakeKey(user, it.seq, 0xff)))
}

func (it *runIter) SeekLT(user []byte) bool {
	return it.move(it.run.seek(sstable.MakeKey(user, sstable.SeqMax, 0xff)) - 1)
}

func (it *runIter) Next() bool       { return it.at < len(it.run.items) && it.move(it.at+1) }
func (it *runIter) Prev() bool       { return it.at >= 0 && it.move(it.at-1) }
func (it *runIter) Key() sstable.Key { return it.run.arena.key(it.node()) }
func (it *runIter) Value() []byte    { return it.run.arena.value(it.node()) }
func (it *runIter) Err() error       { return nil }
func (it *runIter) Close() error     { return nil }
