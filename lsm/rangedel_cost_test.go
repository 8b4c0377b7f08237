package lsm

import (
	"math"
	"testing"
	"testing/synctest"
	"time"

	"kvd/lsm/vfs"
)

func TestSmallRangeDeletesRewriteNothingButALargeOneDoes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := openScannedDB(t)
		before := s.counters.compactedWritten.Load()
		for i := range 500 {
			check(t, s.DeleteRange(scannedKey(30*i), scannedKey(30*i+1), NoSync))
			time.Sleep(50 * time.Millisecond)
		}
		if n := s.counters.compactedWritten.Load() - before; n > 0 {
			t.Errorf("deleting 0.5 MB has rewritten %d bytes", n)
		}
		check(t, s.DeleteRange(nil, scannedKey(scannedPairs/5), NoSync))
		for range 400 {
			check(t, s.Put([]byte("heartbeat"), nil, NoSync))
			time.Sleep(50 * time.Millisecond)
		}
		if n := entriesInTree(s.DB); n > scannedPairs*4/5 {
			t.Errorf("%d entries remain beside rare writes", n)
		}
	})
}

func TestRangeTombstonesCountTowardTheMemtable(t *testing.T) {
	const memtableBytes, heapBytesEach = 1 << 20, 56 + 2*8
	db := mustOpen(t, "d", Options{FS: vfs.NewMem(), MemtableBytes: memtableBytes})
	defer mustClose(t, db)
	for i := range 30_000 {
		check(t, db.DeleteRange(scannedKey(2*i), scannedKey(2*i+1), NoSync))
		if i%1000 > 0 {
			continue
		}
		s := db.state.Load()
		n := int64(len(s.ranges.Within(s.mem.base, math.MaxUint64)))
		if n*heapBytesEach > memtableBytes/2 {
			t.Fatalf("a memtable has %d bytes, and %d range tombstones on the heap", s.mem.used, n)
		}
	}
}

func TestOpenOnAFullDiskKeepsTheWritesAfterManyRangeDeletes(t *testing.T) {
	disk := vfs.NewMem()
	db := mustOpen(t, "d", Options{FS: disk})
	for i := range 10_000 {
		check(t, db.DeleteRange(scannedKey(2*i), scannedKey(2*i+1), NoSync))
	}
	check(t, db.Put([]byte("last"), []byte("v"), Sync))
	mustClose(t, db)
	used, _, err := disk.Usage("d")
	check(t, err)
	disk.SetCapacity(used)
	db = mustOpen(t, "d", Options{FS: disk, MemtableBytes: 1 << 20})
	defer db.Close() // it may report the full disk
	checkPairs(t, db, map[string]string{"last": "v"})
}
