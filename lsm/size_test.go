package lsm

import (
	"errors"
	"math/rand/v2"
	"strings"
	"syscall"
	"testing"
	"testing/synctest"

	"kvd/lsm/vfs"
)

func mustEstimateSize(t *testing.T, db *DB, lower, upper []byte) Size {
	t.Helper()
	size, err := db.EstimateSize(lower, upper)
	check(t, err)
	return size
}

func directoryBytes(t *testing.T, fsys vfs.FS, dir string) (sum uint64) {
	t.Helper()
	names, err := fsys.List(dir)
	check(t, err)
	for _, name := range names {
		size, err := fsys.Size(dir + "/" + name)
		check(t, err)
		sum += uint64(size)
	}
	return sum
}

func TestSizeCountsAllFiles(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		disk := vfs.NewMem()
		var sizeErr error
		fsys := vfs.NewFault(disk, func(o vfs.Op) error {
			if o.Kind == vfs.OpSize && strings.HasSuffix(o.Name, ".wal") {
				return sizeErr
			}
			return nil
		})
		db := limitedDB(t, "data", Options{FS: fsys}, 0)
		it := db.NewIter(IterOptions{}) // keeps obsolete SSTables
		rewriteLimited(t, db)
		_, err := db.Hooks().DiskNumber()
		check(t, err, db.Hooks().Reserve().Allocate(100), db.Put([]byte("a"), nil, Sync))
		synctest.Wait()
		want := Size{Local: directoryBytes(t, disk, "data")}
		check(t, disk.Link("data/CURRENT", "data/notes.txt"), disk.MkdirAll("data/999999.sst"))
		if got, err := db.Size(); err != nil || got != want || got.Local < 2*mustEstimateSize(t, db, nil, nil).Local {
			t.Errorf("%+v, %v; want %+v", got, err, want)
		}

		sizeErr = syscall.ENOENT // deleted after the directory was listed
		if got, err := db.Size(); err != nil || got.Local >= want.Local {
			t.Errorf("without WAL segments: %+v, %v", got, err)
		}
		sizeErr = syscall.EIO
		if _, err := db.Size(); !errors.Is(err, syscall.EIO) {
			t.Errorf("with an I/O error: %v", err)
		}
		sizeErr = nil

		check(t, it.Close(), db.Close())
		_, err = db.Size()
		if _, estimateErr := db.EstimateSize(nil, nil); err != ErrClosed || estimateErr != ErrClosed {
			t.Errorf("after Close: %v, %v", err, estimateErr)
		}
	})
}

// checkEstimates compares the estimates for random ranges of limitedDB with their number of pairs,
// each of which is stored the given number of times.
func checkEstimates(t *testing.T, db *DB, copies int, part func(Size) uint64) {
	t.Helper()
	pair := float64(part(mustEstimateSize(t, db, nil, nil))) / limitedPairs
	if pair < 500*float64(copies) || pair > 600*float64(copies) {
		t.Fatalf("%.0f bytes for %d copies of a value of 500 bytes", pair, copies)
	}
	r := rand.New(rand.NewPCG(1, 2))
	for range 300 {
		from := r.IntN(limitedPairs)
		to := from + r.IntN(limitedPairs-from+1)
		got := float64(part(mustEstimateSize(t, db, coldKey(from), coldKey(to)))) / pair
		if want := float64(to - from); got < want*0.95-3 || got > want*1.05+3 || want == 0 && got != 0 {
			t.Fatalf("[%d, %d) has the size of %.1f pairs", from, to, got)
		}
	}
}

func TestEstimateSize(t *testing.T) {
	db := limitedDB(t, "data", Options{FS: vfs.NewMem()}, 1)
	defer mustClose(t, db)
	pauseCompactions(db)
	local := func(s Size) uint64 { return s.Local }
	reopens := db.Metrics().FileReopens
	if checkEstimates(t, db, 1, local); db.Metrics().FileReopens != reopens {
		t.Error("the estimates read SSTables")
	}
	for i := range limitedPairs {
		check(t, db.Put(coldKey(i), coldValue(i), NoSync))
	}
	check(t, db.Flush())
	checkEstimates(t, db, 2, local) // level 0 and the bottom level

	var tables Size
	for _, l := range db.Metrics().Levels {
		tables.Local += l.Bytes
	}
	for _, c := range []struct {
		lower, upper string
		want         Size
	}{{"", "", tables}, {"a", "z", tables}, {"", string(coldKey(0)), Size{}}, {"z", "", Size{}}} {
		if got := mustEstimateSize(t, db, []byte(c.lower), []byte(c.upper)); got != c.want {
			t.Errorf("[%q, %q): %+v, want %+v", c.lower, c.upper, got, c.want)
		}
	}
	if _, err := db.EstimateSize([]byte("b"), []byte("a")); !errors.As(err, new(*RangeError)) {
		t.Errorf("reversed bounds: %v", err)
	}
}

func TestDeletedRangeCountsUntilReclaimed(t *testing.T) {
	db := limitedDB(t, "data", Options{FS: vfs.NewMem()}, 0)
	defer mustClose(t, db)
	lower, upper := coldKey(50), coldKey(150)
	before, snap := mustEstimateSize(t, db, lower, upper), db.NewSnapshot()
	check(t, db.DeleteRange(lower, upper, NoSync), db.Flush())
	if got := mustEstimateSize(t, db, lower, upper); got.Local < before.Local*9/10 {
		t.Errorf("%+v under a snapshot, %+v before", got, before)
	}
	check(t, snap.Close(), db.Compact(t.Context(), nil, nil))
	if got := mustEstimateSize(t, db, lower, upper); got.Local > before.Local/20 {
		t.Errorf("%+v after a compaction, %+v before", got, before)
	}
}

func TestSizeOfRemoteTables(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		disk := vfs.NewMem()
		db := limitedDB(t, "data", coldOptions(disk, newMemoryStore(t)), 0)
		defer mustClose(t, db)
		before := mustEstimateSize(t, db, nil, nil)
		moveAll(t, db)
		synctest.Wait()
		m := db.Metrics().Tier
		if got, want := mustEstimateSize(t, db, nil, nil), (Size{m.LocalBytes, before.Local}); got != want {
			t.Errorf("%+v, want %+v", got, want)
		}
		checkEstimates(t, db, 1, func(s Size) uint64 { return s.Remote })
		if n := db.Metrics().Tier.Requests - m.Requests; n != 0 {
			t.Errorf("the estimates made %d requests", n)
		}
		_, err := db.Get(coldKey(0)) // fills the cache, whose file is not in the directory
		synctest.Wait()
		got, sizeErr := db.Size()
		check(t, err, sizeErr)
		if listed := directoryBytes(t, disk, "data"); got.Remote != before.Local || got.Local <= listed {
			t.Errorf("%+v with %d bytes in the directory and %d moved", got, listed, before.Local)
		}
	})
}
