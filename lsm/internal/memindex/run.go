package memindex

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

// Run is an immutable sorted list of nodes of a memtable: what was in it when somebody asked for
// its order.
type Run struct {
	Arena  *Arena
	Prefix []byte // common to all keys; lives in the arena
	Items  []runItem
	Start  uint32         // the word of the first node of the items
	End    uint32         // the word behind the last one
	Recent *Run           // of the few nodes behind end; nil if there are none, and if it is final
	Last   sstable.Seq    // it has every entry of the memtable up to here
	Final  bool           // later ones are in the list
	Memory offheap.Memory // of items; empty if they are in the Go heap
}

// Covers reports whether no entry up to seq is missing from run and list.
func (r *Run) Covers(seq sstable.Seq) bool { return r != nil && (r.Final || r.Last >= seq) }

// Entries is how many it has, with the recent ones.
func (r *Run) Entries() int {
	if r.Recent == nil {
		return len(r.Items)
	}
	return len(r.Items) + len(r.Recent.Items)
}

// runItem is a node with the first eight bytes of its key after the prefix: most comparisons do
// not touch the node.
type runItem struct {
	Head uint64
	Node uint32
}

// NewRun sorts the nodes in the words [from, to) of an arena, all of which must be complete.
// n is how many there should be; damage to the memory can make it more or fewer.
//
// If the run is to live as long as its memtable, a large one is off the Go heap, until free. It is
// 8 MB for a memtable of 64 MiB, and as much to sort with: a third of the garbage of writing 100
// bytes at a time.
//
// A flush yields between steps: while it did not, timers of its processor were late by 12 ms, and
// overwrites longer than 20 ms were 103 of 9 million, not 76.
func NewRun(a *Arena, from, to uint32, n int, lasts bool, step *SortStep) *Run {
	r := &Run{Arena: a, Start: from, End: to}
	spare := r.alloc(n, lasts)
	sorted := true
	var last sstable.Key
	for node := from; node < to; node = a.NextNode(node) {
		key := a.Key(node)
		if len(r.Items) == 0 {
			r.Prefix = key.User
		} else {
			r.Prefix = r.Prefix[:sstable.CommonPrefix(r.Prefix, key.User)]
			sorted = sorted && sstable.Compare(last, key) < 0
		}
		last = key
		r.Items = append(r.Items, runItem{Node: node})
		step.looked(1)
	}
	for i := range r.Items {
		r.Items[i].Head = sstable.Head(a.Key(r.Items[i].Node).User[len(r.Prefix):])
		step.looked(1)
	}
	if !sorted {
		r.sort(r.Items, spare, 0, step)
	}
	if half := int64(len(r.Memory.Bytes)) / 2; half > 0 {
		r.Memory.Release(half, 2*half)
	}
	return r
}

// A step of a sort takes some 200 us: to look at so many nodes, which are seldom cached, or to move
// so many items. Counted item by item, moving took 15 % longer. A merge yields four times as often;
// on a busy machine each yield may be a wait, and a sort is what its whole flush waits for.
const (
	NodesPerStep = 4 << 10
	ItemsPerStep = 64 << 10

	MinRadixItems = 1 << 10 // items; fewer are sorted by comparing their heads
	maxSortDepth  = 8       // long keys that are each the beginning of the next would take for ever
)

// SortStep is the present step of a sort.
type SortStep struct {
	Yielder *procs.Yielder
	Waiters *atomic.Int32
	nodes   int // looked at
	Yields  int // so far; for tests
}

func (s *SortStep) looked(nodes int) {
	if s.nodes += nodes; s.nodes >= NodesPerStep {
		s.end()
	}
}

// moved is for at most ItemsPerStep.
func (s *SortStep) moved(items int) { s.looked(items / (ItemsPerStep / NodesPerStep)) }

// end yields, unless somebody who reads waits for the sort.
func (s *SortStep) end() {
	s.nodes = 0
	if s.Yielder != nil && s.Waiters.Load() == 0 {
		s.Yielder.Yield()
		s.Yields++
	}
}

// alloc makes room for n items. If it is off the heap, there is as much to sort with.
func (r *Run) alloc(n int, lasts bool) (spare []runItem) {
	const mapped = 1 << 20 // less is not worth a mapping of its own
	if bytes := 2 * int64(n) * int64(unsafe.Sizeof(runItem{})); lasts && bytes >= mapped {
		if m, err := offheap.Alloc(bytes, mapped); err == nil {
			r.Memory = m
			both := unsafe.Slice((*runItem)(unsafe.Pointer(unsafe.SliceData(m.Words))), 2*n)
			r.Items, spare = both[:0:n], both[n:]
			return spare
		}
	}
	r.Items = make([]runItem, 0, n)
	return nil
}

// Free lets go of the memory. Nobody may read the run any more.
func (r *Run) Free() {
	r.Items = nil
	r.Memory.Free()
}

// sort orders items by their heads, and those of equal heads by what follows: depth is how often
// they had equal ones. It works in spare if that is large enough.
func (r *Run) sort(items, spare []runItem, depth int, step *SortStep) {
	if len(spare) < len(items) && len(items) >= MinRadixItems {
		spare = make([]runItem, len(items))
	}
	sortHeads(items, spare, step)
	for from := 0; from < len(items); {
		to := from + 1
		for to < len(items) && items[to].Head == items[from].Head {
			to++
		}
		if to-from > 1 {
			r.sortEqualHeads(items[from:to], spare, depth+1, step)
		}
		from = to
	}
}

// sortHeads orders items by their heads: many with a radix sort, which passes over bytes that are
// the same in all. That works in spare.
func sortHeads(items, spare []runItem, step *SortStep) {
	if len(items) < MinRadixItems {
		slices.SortFunc(items, func(a, b runItem) int { return cmp.Compare(a.Head, b.Head) })
		return
	}
	all, spare := items, spare[:len(items)]
	var differ uint64
	for i := range items {
		differ |= items[i].Head ^ items[0].Head
	}
	for shift := 0; shift < 64; shift += 8 {
		if differ>>shift&0xff == 0 {
			continue
		}
		var starts [256]int
		for some := range slices.Chunk(items, ItemsPerStep) {
			for i := range some {
				starts[some[i].Head>>shift&0xff]++
			}
			step.moved(len(some))
		}
		at := 0
		for b, n := range starts {
			starts[b] = at
			at += n
		}
		for some := range slices.Chunk(items, ItemsPerStep) {
			for i := range some {
				b := some[i].Head >> shift & 0xff
				spare[starts[b]] = some[i]
				starts[b]++
			}
			step.moved(len(some))
		}
		items, spare = spare, items
	}
	copy(all, items) // onto itself after an even number of passes
}

// sortEqualHeads orders items of equal heads by heads that begin where their keys differ: to
// compare the keys would be to look at each of them many times, and they are seldom cached.
func (r *Run) sortEqualHeads(items, spare []runItem, depth int, step *SortStep) {
	if depth > maxSortDepth {
		slices.SortFunc(items, func(a, b runItem) int {
			step.looked(2)
			return sstable.Compare(r.Arena.Key(a.Node), r.Arena.Key(b.Node))
		})
		return
	}
	head, first := items[0].Head, r.Arena.Key(items[0].Node).User
	same, areSame := len(first), true // bytes that the keys begin with, and whether that is all
	for _, it := range items[1:] {
		user := r.Arena.Key(it.Node).User
		same = min(same, sstable.CommonPrefix(first, user))
		areSame = areSame && same == len(first) && same == len(user)
		step.looked(1)
	}
	for i := range items {
		key := r.Arena.Key(items[i].Node)
		if items[i].Head = ^key.Trailer; !areSame {
			items[i].Head = shortHead(key.User[same:])
		}
		step.looked(1)
	}
	if areSame {
		sortHeads(items, spare, step)
	} else {
		r.sort(items, spare, depth, step)
	}
	for i := range items {
		items[i].Head = head
	}
}

// shortHead is a head of seven bytes and the length up to eight. Where it is the same in two keys,
// they have seven more bytes in common or are the same.
func shortHead(p []byte) uint64 { return sstable.Head(p)&^0xff | uint64(min(len(p), 8)) }

// Seek returns the index of the first item at or after key.
func (r *Run) Seek(key sstable.Key) int {
	user := key.User
	if len(r.Items) == 0 {
		return 0
	}
	rest, ok := bytes.CutPrefix(user, r.Prefix)
	if !ok {
		if bytes.Compare(user, r.Prefix) < 0 {
			return 0
		}
		return len(r.Items)
	}
	return r.find(r.Items, sstable.Head(rest), key)
}

// find returns the index of the first of some items at or after key, whose head is given.
func (r *Run) find(items []runItem, head uint64, key sstable.Key) int {
	lo, hi := 0, len(items)
	for lo < hi {
		mid := int(uint(lo+hi) >> 1)
		it := &items[mid]
		if it.Head < head ||
			it.Head == head && sstable.Compare(r.Arena.Key(it.Node), key) < 0 {
			lo = mid + 1
		} else {
			hi = mid
		}
	}
	return lo
}

// RunIter walks a Run. It needs no Close; whoever uses it keeps the memtable referenced. Keys
// and values live in the arena and stay valid as long as that reference.
type RunIter struct {
	Run *Run
	Seq sstable.Seq // SeekGE passes over the versions of its key that are newer
	Pos int         // out of bounds when exhausted
}

var _ sstable.Iterator = (*RunIter)(nil)

func (it *RunIter) move(to int) bool {
	it.Pos = to
	return uint(to) < uint(len(it.Run.Items))
}

func (it *RunIter) node() uint32 { return it.Run.Items[it.Pos].Node }

func (it *RunIter) First() bool { return it.move(0) }
func (it *RunIter) Last() bool  { return it.move(len(it.Run.Items) - 1) }

func (it *RunIter) SeekGE(user []byte) bool {
	return it.move(it.Run.Seek(sstable.MakeKey(user, it.Seq, 0xff)))
}

func (it *RunIter) SeekLT(user []byte) bool {
	return it.move(it.Run.Seek(sstable.MakeKey(user, sstable.SeqMax, 0xff)) - 1)
}

func (it *RunIter) Next() bool       { return it.Pos < len(it.Run.Items) && it.move(it.Pos+1) }
func (it *RunIter) Prev() bool       { return it.Pos >= 0 && it.move(it.Pos-1) }
func (it *RunIter) Key() sstable.Key { return it.Run.Arena.Key(it.node()) }
func (it *RunIter) Value() []byte    { return it.Run.Arena.Value(it.node()) }
func (it *RunIter) Err() error       { return nil }
func (it *RunIter) Close() error     { return nil }
