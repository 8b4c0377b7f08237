package sstable

import (
	"bytes"
	"testing"
)

// TestShadowedBytesProperty checks that a table stores the estimate passed to Writer.AddReclaimable, and that
// an estimate of 0 does not change the file.
func TestShadowedBytesProperty(t *testing.T) {
	size := 0
	for _, reclaimable := range []uint64{0, 1, 1 << 40} {
		var buf bytes.Buffer
		w := NewWriter(&buf, WriterOptions{Num: 7, UID: testUID})
		if err := w.Add(MakeKey([]byte("k"), 1, KindPut), nil); err != nil {
			t.Fatal(err)
		}
		w.AddReclaimable(reclaimable)
		meta, err := w.Finish()
		if err != nil {
			t.Fatal(err)
		}
		m := &mem{data: buf.Bytes(), meta: meta}
		m.Reset(m.data)
		if got := open(t, m, nil).Properties().Reclaimable; got != reclaimable || meta.Reclaimable != reclaimable {
			t.Errorf("%d and %d, want %d", got, meta.Reclaimable, reclaimable)
		}
		if reclaimable == 0 {
			size = len(m.data)
		} else if len(m.data) == size {
			t.Errorf("%d is not in the table", reclaimable)
		}
	}
}
