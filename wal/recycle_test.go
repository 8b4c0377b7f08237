package wal

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"kvd/cmd/kvprove/testform"
)

// TestRecycledSegmentShowsNoOldRecords recycles a file fifty times. After each use, it cuts the new
// contents at every byte and keeps the previous contents beyond the cut. Replay must return a
// prefix of the new records and no stale ones. Half of the uses start at the same position as the
// previous one, as after a torn tail, so that only the nonce distinguishes old frames from new.
func TestRecycledSegmentShowsNoOldRecords(t *testing.T) {
	testform.Slow(t)
	testform.SkipRace(t, "one goroutine")
	if testing.Short() {
		t.Skip("too long for -short")
	}
	seed := testform.Seed(t)
	r := rand.New(rand.NewPCG(seed, 0))
	var before []byte
	start := Pos(0)
	for incarnation := range 50 {
		h := Header{Segment: uint64(incarnation + 1), Nonce: r.Uint64(), Prewritten: int64(len(before))}
		f := newFake(t, h, before)
		w := NewWriter(f, h, start)
		size, step := r.IntN(2<<10), int64(1)
		if incarnation%10 == 9 {
			size, step = r.IntN(10<<10), 64
		}
		recs := writeRecycled(t, r, w, incarnation, size)
		used := w.seg.initialized
		for cut := int64(HeaderBytes); cut <= used; cut += step {
			if cut > w.seg.off+frameHeaderBytes {
				step = 512 // padding
			}
			data := overlay(slices.Clone(f.data), nil, 0)
			if n := min(int64(len(before)), used); cut < n {
				copy(data[cut:n], before[cut:n])
			} else {
				clear(data[cut:used])
			}
			got, res, err := replay(start, segmentOf(h.Segment, data))
			if err != nil || !isPrefix(got, recs) {
				t.Fatalf("seed %d, use %d, cut at %d: %d records, %+v, %v",
					seed, incarnation, cut, len(got), res, err)
			}
			if cut >= w.seg.off && len(got) != len(recs) {
				t.Fatalf("seed %d, use %d: %d of %d records", seed, incarnation, len(got), len(recs))
			}
		}
		if r.IntN(2) == 0 {
			start = w.End()
		}
		before = slices.Clone(f.data[:min(len(f.data), 12<<10)])
	}
}

// writeRecycled writes records of about size bytes and returns them.
func writeRecycled(t *testing.T, r *rand.Rand, w *Writer, incarnation, size int) (recs []string) {
	for left := size; left > 0; {
		rec := fmt.Sprintf("life %d:%s", incarnation, strings.Repeat("x", r.IntN(1+min(left, 1000))))
		left -= len(rec)
		recs = append(recs, rec)
		p := w.Append([]byte(rec))
		if r.IntN(3) == 0 {
			if err := w.Write(p); err != nil {
				t.Fatal(err)
			}
		}
	}
	if err := w.Write(NoPos); err != nil {
		t.Fatal(err)
	}
	return recs
}
