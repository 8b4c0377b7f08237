package lsm

import (
	"encoding/binary"
	"math/rand/v2"
	"runtime"
	"testing"

	"kvd/cmd/kvprove/costs"
	"kvd/cmd/kvprove/testform"
	"kvd/lsm/vfs"
)

const scannedMemtableBytes = 16 << 20

// scanBetweenWrites fills two thirds of a memtable, and opens an iterator after every 1,200 writes.
// It keeps the last of them open, up to the given number.
func scanBetweenWrites(t *testing.T, db *DB, kept int) (open []*Iter) {
	random := rand.New(rand.NewPCG(1, 1))
	for range 140 {
		for range 1200 {
			key := binary.BigEndian.AppendUint64([]byte("item/"), random.Uint64())
			check(t, db.Put(key, make([]byte, 10), NoSync))
		}
		open = append(open, db.NewIter(IterOptions{}))
		if len(open) > kept {
			check(t, open[0].Close())
			open = open[1:]
		}
	}
	return open
}

func liveHeapBytes() float64 {
	var stats runtime.MemStats
	runtime.GC()
	runtime.GC() // empties the pools
	runtime.ReadMemStats(&stats)
	return float64(stats.HeapAlloc)
}

// Each iterator retained its own sorted copy of the memtable's index.
func TestCostTableOfOpenIterators(t *testing.T) {
	testform.Slow(t)
	testform.SkipRace(t, "the counts need no detector")
	db := mustOpen(t, t.TempDir(), Options{MemtableBytes: scannedMemtableBytes})
	defer mustClose(t, db)

	open := scanBetweenWrites(t, db, 1000)
	withIterators := liveHeapBytes()
	for _, it := range open {
		check(t, it.Close())
	}
	retained := (withIterators - liveHeapBytes()) / scannedMemtableBytes

	costs.Check(t, "engine, 140 open iterators", costs.Counts{"heap/memtable": retained})
}

// Runs that nothing retains cost no memory, and the skip list would slow down all later writes.
func TestClosedAndIdleIteratorsDoNotStartTheSkipList(t *testing.T) {
	testform.Slow(t)
	db := mustOpen(t, "data", Options{FS: vfs.NewMem(), MemtableBytes: 2 * scannedMemtableBytes})
	defer mustClose(t, db)
	var idle []*Iter
	for range 100 {
		idle = append(idle, db.NewIter(IterOptions{}))
	}

	for _, it := range append(idle, scanBetweenWrites(t, db, 2)...) {
		check(t, it.Close())
	}
	if m := db.commit.mem; m.usesSkiplist || m.retainedRuns.Bytes() == 0 {
		t.Errorf("skip list: %v, with runs of %d bytes", m.usesSkiplist, m.retainedRuns.Bytes())
	}
}
