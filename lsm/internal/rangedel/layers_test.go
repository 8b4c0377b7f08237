package rangedel

import (
	"bytes"
	"fmt"
	"math"
	"math/bits"
	"math/rand/v2"
	"slices"
	"testing"

	"kvd/compaction"
	"kvd/sstable"
)

const modelKeys = 24

func key(i int) []byte { return []byte{byte(i >> 16), byte(i >> 8), byte(i)} }

func tombstone(from, to int, seq sstable.Seq) compaction.RangeTombstones {
	return compaction.RangeTombstones{{Lower: key(from), Upper: key(to), Seq: seq}}
}

// model lists the tombstones over each key, oldest first.
type model [modelKeys][]sstable.Seq

func (m *model) over(k int, after, upTo sstable.Seq) (over sstable.Seq) {
	for _, seq := range m[k] {
		if after < seq && seq <= upTo {
			over = seq
		}
	}
	return over
}

func TestLayersAgainstModel(t *testing.T) {
	for seed := range uint64(32) {
		r := rand.New(rand.NewPCG(seed, 1))
		var layers Layers
		var m model
		var cuts []sstable.Seq
		for seq := sstable.Seq(1); seq < 150; seq++ {
			hasCut := func(from, to sstable.Seq) bool {
				return slices.ContainsFunc(cuts, func(c sstable.Seq) bool { return from <= c && c < to })
			}
			if seed%2 == 1 && r.IntN(16) == 0 {
				layers = layers.Merged(hasCut)
			}
			from := r.IntN(modelKeys)
			to := min(from+1+r.IntN(1+int(seed%8)), modelKeys)
			if r.IntN(8) == 0 {
				upTo := 1 + sstable.Seq(r.IntN(int(seq)))
				layers = layers.Without(tombstone(from, to, upTo))
				for k := from; k < to; k++ {
					m[k] = slices.DeleteFunc(m[k], func(s sstable.Seq) bool { return s <= upTo })
				}
			} else {
				list := tombstone(from, to, seq)
				if to == modelKeys {
					list[0].Upper = nil
				}
				layers = layers.With(list, hasCut)
				for k := from; k < to; k++ {
					m[k] = append(m[k], seq)
				}
			}
			if r.IntN(3) == 0 {
				cuts = append(cuts, seq)
			} else if len(cuts) > 0 && r.IntN(3) == 0 {
				i := r.IntN(len(cuts))
				cuts = slices.Delete(cuts, i, i+1)
			}
			readers := append([]sstable.Seq{0, seq}, cuts...)
			a, b := readers[r.IntN(len(readers))], readers[r.IntN(len(readers))]
			if err := m.check(layers, min(a, b), max(a, b), r); err != nil {
				t.Fatalf("seed %d, step %d: %v", seed, seq, err)
			}
		}
	}
}

// check compares all queries of a reader at seq with the model.
func (m *model) check(layers Layers, after, seq sstable.Seq, r *rand.Rand) error {
	view, list := layers.Slice(0, seq).View(), layers.Within(after, seq)
	newest := sstable.Seq(r.IntN(int(seq) + 1))
	hidden := func(k int) bool { return m.over(k, 0, seq) >= max(newest, 1) }
	for k := range modelKeys {
		want := m.over(k, 0, seq)
		if got, cached := layers.Over(key(k), seq), view.Over(key(k)); got != want || cached != want {
			return fmt.Errorf("key %d at %d is under %d, in a view %d, want %d", k, seq, got, cached, want)
		}
		if got, want := list.Over(key(k)), m.over(k, after, seq); got != want {
			return fmt.Errorf("key %d in (%d, %d] is under %d, want %d", k, after, seq, got, want)
		}
		last, next := k+r.IntN(modelKeys-k), k
		for next <= last && hidden(next) {
			next++
		}
		got, ok := view.SkipForward(key(k), key(last), newest)
		if ok != (next <= last) || ok && !bytes.Equal(got, key(next)) {
			return fmt.Errorf("forward from %d to %d: %v, %v, want %d", k, last, got, ok, next)
		}
		first, upper := r.IntN(k+1), k
		for upper > first && hidden(upper-1) {
			upper--
		}
		got, ok = view.SkipBackward(key(k), key(first), newest)
		if ok != (upper > first) || ok && !bytes.Equal(got, key(upper)) {
			return fmt.Errorf("backward from %d to %d: %v, %v, want %d", k, first, got, ok, upper)
		}
	}
	return nil
}

// shape returns the depth of l and the number of tombstones that it stores.
func (l *layer) shape() (depth, stored int) {
	if l.older == nil {
		return 1, len(l.list)
	}
	d1, s1 := l.older.shape()
	d2, s2 := l.newer.shape()
	return 1 + max(d1, d2), len(l.list) + s1 + s2
}

// With any pattern of snapshots and tombstones, a reader searches a logarithmic number of lists, and
// each tombstone is stored a logarithmic number of times.
func TestLayersStayLogarithmic(t *testing.T) {
	const n = 1000
	limit := 2 * bits.Len(n)
	for name, bounds := range map[string]func(i int) (from, to int){
		"disjoint": func(i int) (int, int) { return 5 * (i * 1777 % n), 5*(i*1777%n) + 2 },
		"nested":   func(i int) (int, int) { return i, 2*n - i },
		"growing":  func(i int) (int, int) { return 0, i + 1 },
	} {
		for _, open := range []sstable.Seq{0, 2, n} { // the most recent snapshots stay open
			var layers Layers
			for i := range n {
				from, to := bounds(i)
				seq := sstable.Seq(i + 1)
				layers = layers.With(tombstone(from, to, seq), func(_, to sstable.Seq) bool { return to+open > seq })
			}
			lists, depth, stored := len(layers), 0, 0
			for seq := n - open; seq < n; seq++ {
				lists = max(lists, len(layers.Slice(0, seq)))
			}
			for _, l := range layers {
				d, s := l.shape()
				depth, stored = max(depth, d), stored+s
			}
			if lists > limit || depth > limit || stored > 2*n*limit || open < n && stored > 8*n {
				t.Errorf("%s, %d snapshots: %d lists, depth %d, %d stored", name, open, lists, depth, stored)
			}
		}
	}
}

// Each merge across a snapshot once kept the previous list as one of its parts.
func TestMergesBesideASnapshotAddNoCopies(t *testing.T) {
	const n, snapshot = 2000, 500
	hasCut := func(from, to sstable.Seq) bool { return from <= snapshot && snapshot < to }
	var layers Layers
	for i := range n {
		layers = layers.With(tombstone(2*i, 2*i+1, sstable.Seq(i+1)), hasCut)
		if i > n/2 {
			layers = layers.Merged(hasCut)
		}
	}
	stored := 0
	for _, l := range layers {
		_, s := l.shape()
		stored += s
	}
	if len(layers) > 4 || stored > 4*n {
		t.Errorf("%d layers store %d tombstones", len(layers), stored)
	}
}

// One search of the index crosses any number of adjacent tombstones.
func TestRunIndexFindsTheEndsOfALongRun(t *testing.T) {
	const n = 1000
	var layers Layers
	for i := range n {
		layers = layers.With(tombstone(i, i+1, sstable.Seq(i+1)), nil)
	}
	x := newRunIndex(layers.Within(0, math.MaxUint64))
	for i := 300; i < n; i++ {
		if first, last := x.first(i, 301), x.last(i, 301); first != 300 || last != n-1 {
			t.Fatalf("the run around %d is from %d to %d", i, first, last)
		}
	}
}
