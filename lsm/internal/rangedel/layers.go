package rangedel

import (
	"bytes"
	"math"
	"slices"

	"kvd/compaction"
	"kvd/lsm/kv"
	"kvd/sstable"
)

// Layers are all range tombstones that may delete something, as readers see them. The layers
// are in their order, the oldest first. Every reader sees a layer whole or not at all. A reader
// that begins later sees all of them, so layers with no snapshot between them are joined, the newer
// over the older, and the same goes for the start of a memtable: what is older is flushed before
// it. Sizes fall by half from layer to layer, or to add one of many would cost as much as all.
//
// A list is never changed. Nil is an empty one.
type Layers []layer

type layer struct {
	compaction.RangeTombstones
	newest sstable.Seq // at least that of each
}

// With adds newer tombstones, which need not be visible yet. All others are. cuts are the sequence
// numbers of snapshots and of the starts of memtables.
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

// Without takes out what has ended.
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

// Within returns those newer than after and up to upTo, both of which are cuts, as one list.
func (r Layers) Within(after, upTo sstable.Seq) (all compaction.RangeTombstones) {
	for _, l := range slices.Backward(r) {
		if after < l.newest && l.newest <= upTo {
			all = all.Onto(l.RangeTombstones)
		}
	}
	return all
}

// Over returns the number of the newest tombstone over user that a reader at seq sees, 0 if there
// is none.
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

// ViewAt returns the view of a reader at seq, nil if it sees none.
func (r Layers) ViewAt(seq sstable.Seq) *View {
	for len(r) > 0 && r[len(r)-1].newest > seq {
		r = r[:len(r)-1]
	}
	if len(r) == 0 {
		return nil
	}
	return &View{layers: r, from: []byte{}, to: []byte{}}
}

// View is over for a reader that asks for neighbours: it remembers how far an answer holds.
type View struct {
	layers   Layers      // that the reader sees
	from, to []byte      // the answer is that of keys in [from, to)
	seq      sstable.Seq // the answer
}

// Deletes reports whether the entry with that key is deleted by a range tombstone.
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
			return // what is under it does not matter
		}
	}
}

// FromRecord returns the range tombstones of a record whose first write has that number.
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

// Before compares a key, or the end of a range, with the end of a range: nil is behind all keys.
func Before(a, b []byte) bool { return a != nil && (b == nil || bytes.Compare(a, b) < 0) }

// NilIfEmpty makes an empty bound an open end.
func NilIfEmpty(upper []byte) []byte {
	if len(upper) == 0 {
		return nil
	}
	return upper
}
