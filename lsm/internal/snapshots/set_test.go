package snapshots

import (
	"math/rand/v2"
	"slices"
	"testing"

	"kvd/sstable"
)

func TestSetAgainstModel(t *testing.T) {
	for seed := range uint64(15) {
		r := rand.New(rand.NewPCG(seed, 1))
		var s Set
		var open []sstable.Seq
		now, reported := sstable.Seq(0), map[sstable.Seq]bool{}
		for step := range 400 {
			if len(open) == 0 || r.IntN(400) > step {
				now += sstable.Seq(r.IntN(3))
				s.Add(now)
				open = append(open, now)
			} else {
				i, was := r.IntN(len(open)), s.Released()
				seq := open[i]
				s.Remove(seq)
				open = slices.Delete(open, i, i+1)
				last := !slices.Contains(open, seq)
				if (s.Released() != was) != (last && reported[seq]) {
					t.Fatalf("seed %d: removing %d changed Released from %d to %d", seed, seq, was, s.Released())
				}
				reported[seq] = reported[seq] && !last
			}
			from := sstable.Seq(r.IntN(int(now) + 2))
			to := from + sstable.Seq(r.IntN(20))
			want := slices.DeleteFunc(slices.Compact(slices.Clone(open)), func(seq sstable.Seq) bool {
				return seq < from || seq >= to
			})
			first, ok := s.FirstIn(from, to)
			if ok != (len(want) > 0) || ok && first != want[0] || s.AnyIn(from, to) != ok {
				t.Fatalf("seed %d: first of %v in [%d, %d) is %d, %v", seed, open, from, to, first, ok)
			}
			reported[first] = reported[first] || ok
			if len(open) > 0 && open[0] < from {
				want = slices.Insert(want, 0, open[0])
			}
			if got := s.Separating(from, to); !slices.Equal(got, want) || s.Len() != len(open) {
				t.Fatalf("seed %d: %v, [%d, %d): %v, want %v", seed, open, from, to, got, want)
			}
			if len(s.entries) > 2*len(open) {
				t.Fatalf("seed %d: %d entries for %d snapshots", seed, len(s.entries), len(open))
			}
		}
	}
}

// Closing the oldest snapshot neither moves the others nor leaves a long path to the next oldest.
func TestClosingInOrderTakesConstantWork(t *testing.T) {
	const n = 10_000
	var s Set
	for seq := range sstable.Seq(n) {
		s.Add(seq)
	}
	work := 0
	for seq := range sstable.Seq(n - 1) {
		before := len(s.entries)
		if s.Remove(seq); len(s.entries) != before {
			work += before
		}
		for i := 0; s.entries[i].count == 0; i = s.entries[i].next {
			work++
		}
		if got := s.Oldest(); got != seq+1 {
			t.Fatalf("the oldest is %d, want %d", got, seq+1)
		}
	}
	if work > 5*n {
		t.Errorf("%d steps for %d snapshots", work, n)
	}
}
