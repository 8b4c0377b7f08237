package prefetch

import (
	"bytes"
	"testing"
)

// TestSliceChangesNothing also checks that the loop ends for every alignment and length.
func TestSliceChangesNothing(t *testing.T) {
	want := bytes.Repeat([]byte{1, 2, 3}, 100)
	p := bytes.Clone(want)
	Slice([]uint64(nil))
	for from := range 65 {
		for to := from; to <= len(p); to++ {
			Slice(p[from:to])
		}
	}
	if !bytes.Equal(p, want) {
		t.Fatal("prefetching changed the memory")
	}
}
