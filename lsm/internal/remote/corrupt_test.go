package remote

import (
	"bytes"
	"testing"

	"kvd/sstable"
)

func TestDropCorruptEvictsTheWholeBlock(t *testing.T) {
	const size, off = 10 * ChunkBytes, ChunkBytes + page
	for block, want := range map[int]int{page: 2, 5 * ChunkBytes: 6} {
		store := new(meteredStore)
		c := memoryCache(t.Context(), store)
		must(t, readPages(c, 1, size, 0, size, false))
		f := &File{Data: bytes.NewReader(make([]byte, size)), TailOffset: size, LargeReads: map[int64]int{}}
		_, err := f.ReadAt(make([]byte, block), off)
		must(t, err)
		c.DropCorrupt(sstable.ObjectID{Number: 1}, []error{&sstable.CorruptError{Offset: off}}, f.LargeReads)
		must(t, readPages(c, 1, size, 0, size, false))
		if got := (store.bytes - size) / ChunkBytes; got != want {
			t.Errorf("block of %d bytes: %d chunks were fetched again, want %d", block, got, want)
		}
	}
}
