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
	"kvd/sstable/prefetch"
	"kvd/sstable/rcu"
)

// Run is an immutable sorted array of the nodes that a memtable had at the time of a sort. A node
// is one entry in the memtable's Arena, and is identified by its offset there, in words. When a
// reader needs later entries, Extend or ExtendRecent derives a new run from it. A final run is the
// last one of its memtable, which keeps all later entries in a skip list instead.
type Run struct {
	Arena  *Arena
	Prefix []byte // common prefix of all keys; points into the arena
	Items  []runItem
	Start  uint32         // word offset of the first node that Items covers
	End    uint32         // word offset after the last such node
	Recent *Run           // the few nodes after End; nil if there are none or if Final is set
	Last   sstable.Seq    // the run has every entry up to this sequence number
	Final  bool           // later entries are in the skip list
	Memory offheap.Memory // backs Items; empty if they are on the Go heap

	holders *rcu.Counter // counts its users (see RetainedRuns); nil for a small run
}

// Covers reports whether r and the skip list together have every entry up to seq. r may be nil.
func (r *Run) Covers(seq sstable.Seq) bool { return r != nil && (r.Final || r.Last >= seq) }

// Entries returns the number of entries, including those in Recent.
func (r *Run) Entries() int {
	if r.Recent == nil {
		return len(r.Items)
	}
	return len(r.Items) + len(r.Recent.Items)
}

// runItem refers to a node. Its head is the first eight bytes of the node's key after Run.Prefix,
// as a number. The heads decide most comparisons, which then need not read the nodes.
type runItem struct {
	Head uint64
	Node uint32
}

// runItemBytes is the memory that a Run takes for each entry.
const runItemBytes = int(unsafe.Sizeof(runItem{}))

// NewRun sorts the nodes in the words [from, to) of a, which must all be completely written. n is
// the expected number of nodes. Memory corruption can make the actual number differ.
//
// If isLongLived is set, the run lives as long as its memtable, and a large one is allocated
// outside the Go heap until Free. For a memtable of 64 MiB the run takes 8 MB and the sort another
// 8 MB, which would be a third of all garbage when writing 100-byte values.
//
// step lets the sort of a flush yield the processor regularly. Without that, timers on its
// processor fired 12 ms late. In a run of 9 million overwrites, yielding reduced the number that
// took longer than 20 ms from 103 to 76.
func NewRun(a *Arena, from, to uint32, n int, isLongLived bool, step *SortStep) *Run {
	r := &Run{Arena: a, Start: from, End: to}
	spare := r.alloc(n, isLongLived)

	// Collect the nodes, find their common prefix, and note whether they were written in order.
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
		step.visited(1)
	}

	for i := range r.Items {
		r.Items[i].Head = sstable.Head(a.Key(r.Items[i].Node).User[len(r.Prefix):])
		step.visited(1)
	}
	if !sorted {
		r.sort(r.Items, spare, 0, step)
	}

	// The second half of an off-heap allocation was the scratch space of the sort.
	if half := int64(len(r.Memory.Bytes)) / 2; half > 0 {
		r.Memory.Release(half, 2*half)
	}
	return r
}

// A sort step takes about 200 us: it visits NodesPerStep nodes, which are rarely in the CPU cache,
// or moves ItemsPerStep items. Counting each moved item separately made moving 15% slower. A
// compaction yields four times as often, but on a busy machine each yield can be a wait, and the
// whole flush waits for the sort.
const (
	NodesPerStep = 4 << 10
	ItemsPerStep = 64 << 10

	MinRadixItems = 1 << 10 // fewer items are sorted by comparison
	maxSortDepth  = 8       // bounds the recursion for keys that are prefixes of each other
)

// SortStep tracks the progress of a sort, so that it yields the processor at regular intervals.
type SortStep struct {
	Yielder *procs.Yielder // nil if the sort never yields
	Waiters *atomic.Int32  // readers that are waiting for the sort
	nodes   int            // visited in the current step
	Yields  int            // total, for tests
}

// visited accounts for nodes that the sort has read, and ends the step if it is complete.
func (s *SortStep) visited(nodes int) {
	s.nodes += nodes
	if s.nodes >= NodesPerStep {
		s.end()
	}
}

// moved accounts for at most ItemsPerStep moved items.
func (s *SortStep) moved(items int) { s.visited(items / (ItemsPerStep / NodesPerStep)) }

// end ends a step and yields, unless a reader is waiting for the sort.
func (s *SortStep) end() {
	s.nodes = 0
	if s.Yielder != nil && s.Waiters.Load() == 0 {
		s.Yielder.Yield()
		s.Yields++
	}
}

// alloc allocates space for n items. If it is outside the Go heap, alloc also returns as much
// scratch space for the sort.
func (r *Run) alloc(n int, isLongLived bool) (spare []runItem) {
	const minMappedBytes = 1 << 20 // less is not worth a mapping of its own
	if bytes := 2 * int64(n) * int64(runItemBytes); isLongLived && bytes >= minMappedBytes {
		if m, err := offheap.Alloc(bytes, minMappedBytes); err == nil {
			r.Memory = m
			both := unsafe.Slice((*runItem)(unsafe.Pointer(unsafe.SliceData(m.Words))), 2*n)
			r.Items = both[:0:n]
			spare = both[n:]
			return spare
		}
	}

	r.Items = make([]runItem, 0, n)
	return nil
}

// Free releases the memory of r, which must have no more readers.
func (r *Run) Free() {
	r.Items = nil
	r.Memory.Free()
}

// sort sorts items by their heads, and items with equal heads by the rest of their keys. depth is
// the recursion depth. spare is used as scratch space if it is large enough.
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

// sortHeads sorts items by their heads. For many items it uses a radix sort, with spare as scratch
// space, that skips the bytes that are the same in all heads.
func sortHeads(items, spare []runItem, step *SortStep) {
	if len(items) < MinRadixItems {
		slices.SortFunc(items, func(a, b runItem) int { return cmp.Compare(a.Head, b.Head) })
		return
	}

	all := items
	spare = spare[:len(items)]
	var differingBits uint64
	for i := range items {
		differingBits |= items[i].Head ^ items[0].Head
	}

	// Each pass is a stable counting sort by one byte, from the least significant byte up.
	for shift := 0; shift < 64; shift += 8 {
		if differingBits>>shift&0xff == 0 {
			continue
		}

		// Count the items with each value of the byte.
		var starts [256]int
		for chunk := range slices.Chunk(items, ItemsPerStep) {
			for i := range chunk {
				starts[chunk[i].Head>>shift&0xff]++
			}
			step.moved(len(chunk))
		}

		// Turn the counts into the index of the first item with each value.
		at := 0
		for b, n := range starts {
			starts[b] = at
			at += n
		}

		// Move the items to their places in spare, which becomes the input of the next pass.
		for chunk := range slices.Chunk(items, ItemsPerStep) {
			for i := range chunk {
				b := chunk[i].Head >> shift & 0xff
				spare[starts[b]] = chunk[i]
				starts[b]++
			}
			step.moved(len(chunk))
		}
		items, spare = spare, items
	}
	copy(all, items) // onto itself after an even number of passes
}

// sortEqualHeads sorts items with equal heads by temporary heads that start where their keys
// differ. Comparing keys would read each node many times, and nodes are rarely in the CPU cache.
func (r *Run) sortEqualHeads(items, spare []runItem, depth int, step *SortStep) {
	if depth > maxSortDepth {
		slices.SortFunc(items, func(a, b runItem) int {
			step.visited(2)
			return sstable.Compare(r.Arena.Key(a.Node), r.Arena.Key(b.Node))
		})
		return
	}

	originalHead := items[0].Head
	first := r.Arena.Key(items[0].Node).User
	prefixLen := len(first)
	isOneKey := true // all items are versions of the same user key
	for _, item := range items[1:] {
		user := r.Arena.Key(item.Node).User
		prefixLen = min(prefixLen, sstable.CommonPrefix(first, user))
		isOneKey = isOneKey && prefixLen == len(first) && prefixLen == len(user)
		step.visited(1)
	}

	for i := range items {
		key := r.Arena.Key(items[i].Node)
		items[i].Head = ^key.Trailer // versions of one key sort newest first
		if !isOneKey {
			items[i].Head = shortHead(key.User[prefixLen:])
		}
		step.visited(1)
	}

	if isOneKey {
		sortHeads(items, spare, step)
	} else {
		r.sort(items, spare, depth, step)
	}

	for i := range items {
		items[i].Head = originalHead
	}
}

// shortHead returns a head with the first seven bytes of p and its length, capped at eight. Keys
// with the same short head are either equal or share seven more bytes.
func shortHead(p []byte) uint64 { return sstable.Head(p)&^0xff | uint64(min(len(p), 8)) }

// Seek returns the index of the first item at or after key.
func (r *Run) Seek(key sstable.Key) int {
	user := key.User
	if len(r.Items) == 0 {
		return 0
	}

	rest, ok := bytes.CutPrefix(user, r.Prefix)
	if !ok { // the key sorts either before or after all items
		if bytes.Compare(user, r.Prefix) < 0 {
			return 0
		}
		return len(r.Items)
	}
	return r.find(r.Items, sstable.Head(rest), key)
}

const (
	// prefetchedItems is the size of the range that a search prefetches. Its last steps are the
	// ones that miss the CPU cache.
	prefetchedItems = 32
	// prefetchedNodes is how far a RunIter prefetches ahead. Nodes are in the order of insertion,
	// so each one is a cache miss.
	prefetchedNodes = 3
)

// find returns the index of the first of items at or after key, whose head is given. It is a binary
// search.
func (r *Run) find(items []runItem, head uint64, key sstable.Key) int {
	lo := 0
	hi := len(items)
	prefetched := false
	for lo < hi {
		if !prefetched && hi-lo <= prefetchedItems {
			prefetch.Slice(items[lo:hi])
			prefetched = true
		}

		mid := int(uint(lo+hi) >> 1)
		it := &items[mid]
		if it.Head < head ||
			(it.Head == head && sstable.Compare(r.Arena.Key(it.Node), key) < 0) {
			lo = mid + 1
		} else {
			hi = mid
		}
	}

	return lo
}

// RunIter iterates over a Run. It needs no Close. The caller must hold a reference to the memtable
// for as long as it uses the iterator or its keys and values, which point into the arena.
type RunIter struct {
	Run *Run
	Seq sstable.Seq // SeekGE skips newer versions of the key that it seeks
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
	pos := it.Run.Seek(sstable.MakeKey(user, it.Seq, maxKind))
	for i := range prefetchedNodes {
		it.prefetch(pos + i)
	}
	return it.move(pos)
}

// prefetch starts loading the header and a short key of item i, if there is such an item.
func (it *RunIter) prefetch(i int) {
	if r := it.Run; i < len(r.Items) {
		node := r.Arena.Words[r.Items[i].Node:]
		prefetch.Slice(node[:min(len(node), NodeHeader+4)])
	}
}

func (it *RunIter) SeekLT(user []byte) bool {
	return it.move(it.Run.Seek(sstable.MakeKey(user, sstable.SeqMax, maxKind)) - 1)
}

func (it *RunIter) Next() bool {
	it.prefetch(it.Pos + prefetchedNodes)
	return it.Pos < len(it.Run.Items) && it.move(it.Pos+1)
}

func (it *RunIter) Prev() bool       { return it.Pos >= 0 && it.move(it.Pos-1) }
func (it *RunIter) Key() sstable.Key { return it.Run.Arena.Key(it.node()) }
func (it *RunIter) Value() []byte    { return it.Run.Arena.Value(it.node()) }
func (it *RunIter) Err() error       { return nil }
func (it *RunIter) Close() error     { return nil }
