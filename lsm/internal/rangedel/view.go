package rangedel

import (
	"bytes"
	"slices"

	"kvd/sstable"
)

// View serves the queries of one iterator or flush. It caches the key range for which the last
// result holds, so it is not safe for concurrent use. A copy is independent of the original. The
// zero View has no tombstones.
//
// The tombstones are in layers, oldest first, each of which is a sorted list of disjoint ranges;
// see [Layers]. A run is a sequence of tombstones in one layer in which each ends where the next
// begins. A runIndex finds the ends of a run without visiting its members; see runs.go.
type View struct {
	layers   Layers      // the visible layers
	from, to []byte      // the cached result applies to the keys in [from, to)
	seq      sstable.Seq // the cached result: the newest tombstone that covers them, or 0
	// positions has the last result of find in each of the largest layers, plus 1, or 0 if the
	// layer has not been searched.
	positions [12]uint32
	seeks     int // calls of seek
}

// View returns a View of all tombstones in r. Its cached range is empty at first.
func (r Layers) View() View { return View{layers: r, to: []byte{}} }

// ViewAt returns a View for a reader at seq, or nil if no tombstone is visible.
func (r Layers) ViewAt(seq sstable.Seq) *View {
	r = r.Slice(0, seq)
	if len(r) == 0 {
		return nil
	}
	return new(r.View())
}

// Empty reports whether v has no tombstones.
func (v *View) Empty() bool { return len(v.layers) == 0 }

// Newest returns a sequence number up to which v has all tombstones, and after which it has none.
func (v *View) Newest() sstable.Seq {
	if v.Empty() {
		return 0
	}
	return v.layers[len(v.layers)-1].newest
}

// ExtraSearches returns how many of the searches so far [Layers.Merged] would have saved. It
// assumes that two layers remain: the newest one, and all others merged.
func (v *View) ExtraSearches() int { return v.seeks * max(len(v.layers)-2, 0) }

// Over returns the sequence number of the newest tombstone that covers user, or 0 if there is none.
func (v *View) Over(user []byte) sstable.Seq {
	if bytes.Compare(user, v.from) < 0 || (v.to != nil && bytes.Compare(user, v.to) >= 0) {
		v.seek(user)
	}
	return v.seq
}

// Deletes reports whether a range tombstone deletes the entry with key k.
func (v *View) Deletes(k sstable.Key) bool { return k.Seq() < v.Over(k.User) }

// Hides reports whether a range tombstone deletes all versions of user whose sequence numbers are
// at most newest. The lower limit of 1 is needed because Over returns 0 for no tombstone.
func (v *View) Hides(user []byte, newest sstable.Seq) bool { return v.Over(user) >= max(newest, 1) }

// find returns the index of the first tombstone of a layer that ends after user, and whether it
// contains user. The search begins at the previous result.
func (v *View) find(layer int, user []byte) (i int, in bool) {
	l := v.layers[layer]
	if layer >= len(v.positions) {
		return l.find(user)
	}

	if at := v.positions[layer]; at == 0 {
		i, in = l.find(user)
	} else {
		i, in = l.findNear(user, int(at-1))
	}
	v.positions[layer] = uint32(i + 1)
	return i, in
}

// seek caches the result for user. It searches the layers from the newest on, and narrows
// [v.from, v.to) to the keys around user for which each of them gives the same result.
func (v *View) seek(user []byte) {
	if user == nil {
		user = []byte{} // compaction.RangeTombstones.Find takes nil for the end of the key space
	}

	v.seq = 0
	v.from = nil
	v.to = nil
	v.seeks++

	for layer, l := range slices.Backward(v.layers) {
		i, in := v.find(layer, user)

		// In this layer, [from, to) is the tombstone that contains user, or the gap between two.
		var from, to []byte
		switch {
		case in:
			from = l.list[i].Lower
			to = l.list[i].Upper
			v.seq = l.list[i].Seq
		case i < len(l.list):
			to = l.list[i].Lower
		}
		if !in && i > 0 {
			from = l.list[i-1].Upper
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

// SkipForward returns the first key in [user, last] for which Hides is false. ok is false if there
// is none.
func (v *View) SkipForward(user, last []byte, newest sstable.Seq) (next []byte, ok bool) {
	minSeq := max(newest, 1)
	for bytes.Compare(user, last) <= 0 {
		if v.Over(user) < minSeq {
			return user, true
		}

		end := v.to
		if end == nil || bytes.Compare(last, end) < 0 {
			break
		}

		// All keys before end are hidden. Extend that over the adjacent tombstones of each layer.
		for layer, l := range v.layers {
			if i, in := v.find(layer, end); in && l.list[i].Seq >= minSeq {
				end = l.list[l.runIndex().last(i, minSeq)].Upper
				if end == nil {
					return nil, false
				}
			}
		}
		user = end
	}

	return nil, false
}

// SkipBackward is the mirror image of SkipForward. It lowers the exclusive bound upper for as long
// as Hides is true for the keys just below it, and returns the new bound. ok is false if all keys
// in [first, upper) are hidden.
func (v *View) SkipBackward(upper, first []byte, newest sstable.Seq) (next []byte, ok bool) {
	minSeq := max(newest, 1)
	for moved := true; bytes.Compare(first, upper) < 0; {
		if !moved {
			return upper, true
		}

		moved = false
		// Each layer may lower the bound to the start of a run of tombstones that reaches it. The
		// new bound may in turn touch a run of another layer.
		for layer, l := range v.layers {
			i, _ := v.find(layer, upper)
			if i > 0 && bytes.Equal(l.list[i-1].Upper, upper) {
				i--
			}
			if i < len(l.list) && l.list[i].Seq >= minSeq &&
				bytes.Compare(l.list[i].Lower, upper) < 0 {
				upper = l.list[l.runIndex().first(i, minSeq)].Lower
				moved = true
			}
		}
	}

	return nil, false
}
