package rangedel

import (
	"bytes"
	"math/rand/v2"
	"slices"
	"testing"

	"kvd/compaction"
)

// The keys have few different bytes, so that many abbreviations are equal, also by their padding.
func TestIndexedListFindsWhatTheListFinds(t *testing.T) {
	for seed := range uint64(200) {
		r := rand.New(rand.NewPCG(seed, 1))
		prefix, maxLength := bytes.Repeat([]byte{1}, r.IntN(4)), 2+r.IntN(14)
		draw := func() []byte {
			key := append([]byte{}, prefix...)
			for range r.IntN(maxLength) {
				key = append(key, []byte{0, 0, 0, 1, 255}[r.IntN(5)])
			}
			return key
		}
		var bounds [][]byte
		for range 2 + r.IntN(200) {
			bounds = append(bounds, draw())
		}
		slices.SortFunc(bounds, bytes.Compare)
		bounds = slices.CompactFunc(bounds, bytes.Equal)
		if seed%2 == 0 {
			bounds = append(bounds, nil)
		}
		var list compaction.RangeTombstones
		for i := 1; i < len(bounds); i += 1 + r.IntN(2) {
			list = append(list, compaction.RangeTombstone{Lower: bounds[i-1], Upper: bounds[i], Seq: 1})
		}
		x := newIndexedList(list)
		for range 300 {
			key := draw()
			if r.IntN(8) == 0 {
				key = append([]byte{byte(r.IntN(3))}, key...)[r.IntN(2):]
			}
			want, wantIn := x.list.Find(key)
			if got, in := x.find(key); got != want || in != wantIn {
				t.Fatalf("seed %d: find(%v) returns %d, %v; want %d, %v", seed, key, got, in, want, wantIn)
			}
			hint := min(max(want+r.IntN(9)-4, 0), len(x.list))
			if got, in := x.findNear(key, hint); got != want || in != wantIn {
				t.Fatalf("seed %d: findNear(%v, %d) returns %d, %v; want %d, %v",
					seed, key, hint, got, in, want, wantIn)
			}
		}
	}
}
