package rangedel

import (
	"bytes"
	"math"
	"slices"

	"kvd/compaction"
	"kvd/lsm/kv"
	"kvd/sstable"
)

// Layers holds the live range tombstones as a stack of sorted lists, oldest first. A reader sees
// each layer either entirely or not at all. Future readers see all layers, so adjacent layers can
// be merged unless a snapshot or the start of a memtable lies between them. (Memtables are flushed
// separately.) Layers are merged so that each is less than half the size of the one before it. With
// a single list, adding one tombstone would copy all of them.
//
// A Layers value is immutable. Nil is empty.
type Layers []layer

type layer struct {
	compaction.RangeTombstones
	newest sstable.Seq // upper bound of the layer's sequence numbers
}

// With returns r with list added as the newest layer. All tombstones in r must be visible; those in
// list need not be. cuts are the sequence numbers of the snapshots and of the starts of memtables.
func (r Layers) With(list compaction.RangeTombstones, cuts []sstable.Seq) Layers {
	if len(list) == 0 {
		return r
	}
	next := slices.Clone(r)
	for n := len(next); n > 1; n-- {
		older, newer := next[n-2], next[n-1]
		apart := func(cut sstable.Seq) bool { return older.newest <= cut && cut < newer.newest }
		if len(older.RangeTombstones) > 2*len(newer.RangeTombstones) ||
			slices.ContainsFunc(cuts, apart) {
			break
		}
		newer.RangeTombstones = newer.Onto(older.RangeTombstones)
		next = append(next[:n-2], newer)
	}
	return append(next, layer{list, list.Newest()})
}

// Without returns r without the tombstones in ended.
func (r Layers) Without(ended compaction.RangeTombstones) (left Layers) {
	if len(ended) == 0 {
		return r
	}
	for _, l := range r {
		if l.RangeTombstones = l.Without(ended); len(l.RangeTombstones) > 0 {
			left = append(left, l)
		}
	}
	return left
}

// Within returns the tombstones with sequence numbers in (after, upTo] as one list. Both bounds
// must be cuts; see With.
func (r Layers) Within(after, upTo sstable.Seq) (all compaction.RangeTombstones) {
	for _, l := range slices.Backward(r) {
		if after < l.newest && l.newest <= upTo {
			all = all.Onto(l.RangeTombstones)
		}
	}
	return all
}

// Over returns the sequence number of the newest tombstone that covers user and is visible at seq,
// or 0 if there is none.
func (r Layers) Over(user []byte, seq sstable.Seq) sstable.Seq {
	for i := len(r) - 1; i >= 0; i-- {
		if r[i].newest > seq {
			continue
		}
		if j, in := r[i].Find(user); in {
			return r[i].RangeTombstones[j].Seq
		}
	}
	return 0
}

// ViewAt returns a View for a reader at seq, or nil if no tombstone is visible.
func (r Layers) ViewAt(seq sstable.Seq) *View {
	for len(r) > 0 && r[len(r)-1].newest > seq {
		r = r[:len(r)-1]
	}
	if len(r) == 0 {
		return nil
	}
	return &View{layers: r, from: []byte{}, to: []byte{}}
}

// View answers Over for an iterator. It caches the key range for which the last result holds.
type View struct {
	layers   Layers      // the visible layers
	from, to []byte      // seq applies to the keys in [from, to)
	seq      sstable.Seq // newest covering tombstone, or 0
}

// Deletes reports whether a range tombstone deletes the entry with key k.
func (v *View) Deletes(k sstable.Key) bool {
	if bytes.Compare(k.User, v.from) < 0 || v.to != nil && bytes.Compare(k.User, v.to) >= 0 {
		v.seek(k.User)
	}
	return k.Seq() < v.seq
}

func (v *View) seek(user []byte) {
	v.seq, v.from, v.to = 0, []byte{}, nil
	for _, l := range slices.Backward(v.layers) {
		i, in := l.Find(user)
		from, to := []byte{}, []byte(nil)
		switch {
		case in:
			from, to = l.RangeTombstones[i].Lower, l.RangeTombstones[i].Upper
			v.seq = l.RangeTombstones[i].Seq
		case i < len(l.RangeTombstones):
			to = l.RangeTombstones[i].Lower
		}
		if !in && i > 0 {
			from = l.RangeTombstones[i-1].Upper
		}
		if bytes.Compare(from, v.from) > 0 {
			v.from = from
		}
		if Before(to, v.to) {
			v.to = to
		}
		if in {
			return // older layers cannot change the result
		}
	}
}

// FromRecord returns the range tombstones of a batch whose first write has sequence number first.
func FromRecord(record []byte, first sstable.Seq) compaction.RangeTombstones {
	var all Layers
	for ops := kv.WritesOf(record); ops.Next(); first++ {
		if ops.Kind == kv.KindDeleteRange {
			t := compaction.RangeTombstone{Lower: bytes.Clone(ops.Key), Seq: first}
			if len(ops.Value) > 0 {
				t.Upper = bytes.Clone(ops.Value)
			}
			all = all.With(compaction.RangeTombstones{t}, nil)
		}
	}
	return all.Within(0, math.MaxUint64)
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
