package lsm

import (
	"math"
	"testing"

	"kvd/lsm/vfs"
	"kvd/sstable/offheap"
)

// Sizes that suit a 64-bit server are reduced on a 32-bit platform. The cache must not be lost.
func TestOptionsBeyondTheAddressSpaceAreReduced(t *testing.T) {
	if math.MaxInt > math.MaxInt32 {
		t.Skip("only for 32-bit platforms")
	}
	before := offheap.Mapped()
	db := mustOpen(t, "data", Options{FS: vfs.NewMem(), MemtableBytes: 4 << 30, CacheBytes: 8 << 30})
	defer mustClose(t, db)
	if err := db.Put([]byte("k"), []byte("v"), Sync); err != nil {
		t.Fatal(err)
	}
	if err := db.Flush(); err != nil {
		t.Fatal(err)
	}
	if got, err := db.Get([]byte("k")); err != nil || string(got) != "v" {
		t.Errorf("Get returned %q, %v", got, err)
	}
	const cache, arena = 1 << 30, 144 << 20
	if got := offheap.Mapped() - before; got < cache+arena || got > cache+5*arena {
		t.Errorf("%d MiB are mapped, want a cache of 1 GiB and up to five arenas of 144 MiB", got>>20)
	}
}
