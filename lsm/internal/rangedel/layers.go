package rangedel

import (
	"bytes"
	"math"
	"slices"

	"kvd/compaction"
	"kvd/lsm/kv"
	"kvd/sstable"
)

// Layers holds the live range tombstones as a stack of sorted lists, oldest first. With a single
// list, adding one tombstone would copy all of them. Instead, new tombstones form a layer of their
// own, and adjacent layers are merged until each has less than half the weight, or number of
// tombstones, of the one before it. The number of layers is therefore logarithmic.
//
// Where tombstones overlap, a merged list keeps only the newest, so it cannot serve a reader that
// must not see that one. A cut is a sequence number at which such a reader exists: that of a
// snapshot, or the start of a memtable, which is flushed separately. A merged layer that contains a
// cut keeps its parts, the two layers from which it was made. Only a reader at that cut descends
// into them, and it also searches a logarithmic number of lists.
//
// A Layers value is immutable. Nil is empty.
type Layers []*layer

// layer is a sorted list of the tombstones of consecutive commits.
type layer struct {
	indexedList

	// The layer contains the commits that ended from oldest to newest. Readers before oldest see
	// none of it, and readers from newest on see all of it.
	oldest, newest sstable.Seq

	older, newer *layer // the parts; both nil unless there was a cut in [oldest, newest)
	weight       int    // total length of the lists that have no parts
}

// Cuts reports whether there is a cut in [from, to). Nil means that there are no cuts, but
// [Layers.Merged] does not accept it.
type Cuts func(from, to sstable.Seq) bool

func newLayer(list compaction.RangeTombstones, oldest, newest sstable.Seq) *layer {
	return &layer{
		indexedList: newIndexedList(list), oldest: oldest, newest: newest, weight: len(list),
	}
}

// withParts returns a copy of l with other parts.
func (l *layer) withParts(older, newer *layer) *layer {
	next := *l
	next.older = older
	next.newer = newer
	next.weight = len(l.list)
	if older != nil {
		next.weight = older.weight + newer.weight
	}
	return &next
}

// pruned returns l without the parts that no cut needs.
func (l *layer) pruned(cuts Cuts) *layer {
	if l.older == nil {
		return l
	}
	if cuts == nil || !cuts(l.oldest, l.newest) {
		return l.withParts(nil, nil)
	}

	older := l.older.pruned(cuts)
	newer := l.newer.pruned(cuts)
	if older != l.older || newer != l.newer {
		return l.withParts(older, newer)
	}
	return l
}

// With returns r with list added as the newest layer, and merges the older layers as needed. The
// commits of all tombstones in r must be visible to readers already, so that no new snapshot can
// fall between them and add a cut. The commit of list need not be visible yet.
func (r Layers) With(list compaction.RangeTombstones, cuts Cuts) Layers {
	if len(list) == 0 {
		return r
	}

	next := append(make(Layers, 0, len(r)+1), r...)
	for n := len(next); n > 1 && next[n-2].weight <= 2*next[n-1].weight; n-- {
		next = append(next[:n-2], merge(next[n-2], next[n-1], cuts))
	}

	newest := list.Newest()
	return append(next, newLayer(list, newest, newest))
}

// merge returns the union of two adjacent layers. It keeps them as parts if a cut needs them.
func merge(older, newer *layer, cuts Cuts) *layer {
	merged := newLayer(newer.list.Onto(older.list), older.oldest, newer.newest)
	if cuts != nil && cuts(merged.oldest, merged.newest) {
		return merged.withParts(older.pruned(cuts), newer.pruned(cuts))
	}
	return merged
}

// Merged returns r with as few layers as the cuts allow, so that readers search fewer lists. It
// merges all layers between two cuts, except for the newest layer, whose commit may not be visible
// yet. It does not merge across a cut, because such a merge would keep its parts, and so add a copy
// of the tombstones with each call.
func (r Layers) Merged(cuts Cuts) (merged Layers) {
	for _, l := range slices.Backward(r) {
		if n := len(merged); n > 1 && !cuts(l.oldest, merged[n-1].newest) {
			merged[n-1] = merge(l, merged[n-1], nil)
		} else {
			merged = append(merged, l)
		}
	}
	slices.Reverse(merged)
	return merged
}

// Weight is proportional to the time that Merged takes.
func (r Layers) Weight() (sum int) {
	for _, l := range r {
		sum += l.weight
	}
	return sum
}

// Without returns r without the tombstones in ended, which no longer cover any data. It copies only
// the lists that overlap them.
func (r Layers) Without(ended compaction.RangeTombstones) (remaining Layers) {
	if len(ended) == 0 {
		return r
	}
	for _, l := range r {
		l = l.without(ended)
		if l != nil {
			remaining = append(remaining, l)
		}
	}
	return remaining
}

// without returns l without the tombstones in ended, or nil if nothing is left of l.
func (l *layer) without(ended compaction.RangeTombstones) *layer {
	if !overlap(l.list, ended) {
		return l
	}

	list := l.list.Without(ended)
	if len(list) == 0 {
		return nil
	}

	remaining := newLayer(list, l.oldest, l.newest)
	if l.older == nil {
		return remaining
	}

	older := l.older.without(ended)
	newer := l.newer.without(ended)
	switch {
	case older == nil:
		return newer
	case newer == nil:
		return older
	}
	return remaining.withParts(older, newer)
}

// overlap reports whether two lists have a key in common.
func overlap(a, b compaction.RangeTombstones) bool {
	if len(a) > len(b) {
		a, b = b, a
	}
	return slices.ContainsFunc(a, func(t compaction.RangeTombstone) bool {
		i, _ := b.Find(t.Lower)
		return i < len(b) && Before(b[i].Lower, t.Upper)
	})
}

// Slice returns the tombstones with sequence numbers in (after, upTo]. Both bounds must be cuts.
func (r Layers) Slice(after, upTo sstable.Seq) (found Layers) {
	if len(r) == 0 || (after < r[0].oldest && r[len(r)-1].newest <= upTo) {
		return r
	}
	for _, l := range r {
		found = l.appendSlice(found, after, upTo)
	}
	return found
}

// appendSlice appends l to dst if it lies in (after, upTo], or else the parts of l that do.
func (l *layer) appendSlice(dst Layers, after, upTo sstable.Seq) Layers {
	// A layer without parts contains no cut, so it counts as a whole, at its newest commit.
	switch {
	case l.newest <= after || upTo < l.oldest:
		return dst
	case l.newest <= upTo && (after < l.oldest || l.older == nil):
		return append(dst, l)
	case l.older == nil:
		return dst
	}

	dst = l.older.appendSlice(dst, after, upTo)
	return l.newer.appendSlice(dst, after, upTo)
}

// Lists returns the list of each layer.
func (r Layers) Lists() compaction.RangeTombstoneStack {
	lists := make(compaction.RangeTombstoneStack, len(r))
	for i, l := range r {
		lists[i] = l.list
	}
	return lists
}

// Within returns the result of Slice as one list. It takes time linear in the length of that list.
func (r Layers) Within(after, upTo sstable.Seq) compaction.RangeTombstones {
	return r.Slice(after, upTo).Lists().Flatten()
}

// Over returns the sequence number of the newest tombstone that covers a user key and is visible at
// seq, or 0 if there is none.
func (r Layers) Over(user []byte, seq sstable.Seq) sstable.Seq {
	for _, l := range slices.Backward(r) {
		if over := l.over(user, seq); over > 0 {
			return over
		}
	}
	return 0
}

// over is Layers.Over for one layer.
func (l *layer) over(user []byte, seq sstable.Seq) sstable.Seq {
	if seq < l.oldest {
		return 0
	}

	i, in := l.find(user)
	switch {
	case !in:
		return 0
	case l.newest <= seq:
		return l.list[i].Seq
	case l.older == nil:
		return 0
	}

	// The reader sees only some of the layer, so its parts decide.
	if over := l.newer.over(user, seq); over > 0 {
		return over
	}
	return l.older.over(user, seq)
}

// FromRecord returns the range tombstones of a batch whose first write has sequence number first.
func FromRecord(record []byte, first sstable.Seq) compaction.RangeTombstones {
	// The latest tombstone stays outside the layers, so a batch with only one builds none.
	var earlier Layers
	var last compaction.RangeTombstones
	seq := first
	for ops := kv.WritesOf(record); ops.Next(); seq++ {
		if ops.Kind == kv.KindDeleteRange {
			n := len(ops.Key) // the bounds share an allocation, and so a cache line
			bounds := append(append(make([]byte, 0, n+len(ops.Value)), ops.Key...), ops.Value...)
			t := compaction.RangeTombstone{Lower: bounds[:n:n], Upper: NilIfEmpty(bounds[n:]),
				Seq: seq}
			earlier = earlier.With(last, nil)
			last = compaction.RangeTombstones{t}
		}
	}
	return last.Onto(earlier.Within(0, math.MaxUint64))
}

// Before reports whether a, a key or an upper bound, is less than the upper bound b. Nil is greater
// than all keys.
func Before(a, b []byte) bool { return a != nil && (b == nil || bytes.Compare(a, b) < 0) }

// NilIfEmpty converts an empty upper bound to nil, which means unbounded.
func NilIfEmpty(upper []byte) []byte {
	if len(upper) == 0 {
		return nil
	}
	return upper
}
