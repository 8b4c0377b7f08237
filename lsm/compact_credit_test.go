package lsm

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"kvd/compaction"
	"kvd/lsm/internal/datadir"
	"kvd/lsm/vfs"
)

const creditKeys = 2000

func creditKey(i int) []byte { return fmt.Appendf(nil, "key%06d", i) }

// openCompacted returns a database with 2 MB in its bottom level, and its options.
func openCompacted(t *testing.T, config compaction.Config) (*DB, Options) {
	o := Options{FS: vfs.NewMem(), MemtableBytes: 256 << 10, Compression: NoCompression, Compaction: config}
	db := mustOpen(t, "data", o)
	for i := range creditKeys {
		check(t, db.Put(creditKey(i), make([]byte, 1000), NoSync))
	}
	check(t, db.Compact(t.Context(), nil, nil))
	return db, o
}

func putBothEnds(t *testing.T, db *DB) {
	check(t, db.Put(creditKey(0), make([]byte, 1000), NoSync),
		db.Put(creditKey(creditKeys-1), make([]byte, 1000), NoSync))
}

// A level 0 of a few pairs is cached, so it takes far more seeks to justify a rewrite of the tree.
func TestSeeksEarnACompactionBesideAHeartbeat(t *testing.T) {
	for _, c := range []struct{ pairs, tooFew, enough int }{{100, 100, 1000}, {0, 10_000, 20_000}} {
		synctest.Test(t, func(t *testing.T) {
			db, _ := openCompacted(t, compaction.Config{})
			defer mustClose(t, db)
			for range 3 {
				putBothEnds(t, db)
				for i := range c.pairs {
					check(t, db.Put(creditKey(i), make([]byte, 1000), NoSync))
				}
				check(t, db.Flush())
			}
			for _, step := range []struct{ seeks, wantTables int }{{c.tooFew, 3}, {c.enough, 0}} {
				it := db.NewIter(IterOptions{})
				for i := range step.seeks {
					it.SeekGE(creditKey(i % creditKeys))
					if i%20 == 0 {
						check(t, db.Put([]byte("heartbeat"), nil, NoSync))
						time.Sleep(20 * time.Millisecond)
					}
				}
				check(t, it.Close())
				if n := db.Metrics().Levels[0].Tables; n != step.wantTables {
					t.Errorf("%d SSTables in level 0 after %d seeks", n, step.seeks)
				}
			}
		})
	}
}

func TestSeeksSoonCompactADatabaseAtRest(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		db, _ := openCompacted(t, compaction.Config{})
		defer mustClose(t, db)
		putBothEnds(t, db)
		check(t, db.Flush())
		time.Sleep(6 * time.Minute)
		it := db.NewIter(IterOptions{})
		for i := range 3000 {
			it.SeekGE(creditKey(i % creditKeys))
		}
		check(t, it.Close())
		time.Sleep(time.Second)
		if n := db.Metrics().Levels[0].Tables; n != 0 {
			t.Errorf("%d SSTables in level 0", n)
		}
	})
}

func TestCloseCompactsALoad(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		disk := vfs.NewMem()
		disk.SetCapacity(1 << 40)
		o := Options{FS: disk, MemtableBytes: 256 << 10, Compression: NoCompression,
			Compaction: compaction.Config{BaseBytes: 1 << 20, TableBytes: 32 << 10}}
		db := mustOpen(t, "data", o)
		for _, i := range rand.New(rand.NewPCG(1, 1)).Perm(creditKeys) {
			check(t, db.Put(creditKey(i), make([]byte, 1000), NoSync))
			time.Sleep(time.Millisecond)
		}
		loaded := db.Metrics().Levels[0].Tables
		mustClose(t, db)
		o.ReadOnly = true
		db = mustOpen(t, "data", o)
		defer mustClose(t, db)
		if n := db.Metrics().Levels[0].Tables; loaded < 6 || n >= 4 {
			t.Errorf("level 0 has %d SSTables after the load, and %d after Close", loaded, n)
		}
	})
}

func TestShortRunsKeepLevelZeroBounded(t *testing.T) {
	db, o := openCompacted(t, compaction.Config{})
	for run := range maxLeftoverTables + 8 {
		for i := range 200 {
			check(t, db.Put(creditKey(10*i+run%10), make([]byte, 1000), NoSync))
		}
		mustClose(t, db)
		db = mustOpen(t, "data", o)
		if n := db.Metrics().Levels[0].Tables; n > maxLeftoverTables {
			t.Errorf("%d SSTables in level 0 after run %d", n, run)
		}
	}
	mustClose(t, db)
}

func TestDeletingEmptyValuesDoesNotRewriteLargeOnes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		db, _ := openCompacted(t, compaction.Config{})
		defer mustClose(t, db)
		for i := range creditKeys {
			check(t, db.Put(append(creditKey(i), '+'), nil, NoSync))
		}
		check(t, db.Compact(t.Context(), nil, nil))
		before := db.Metrics().CompactedWrittenBytes
		for i := range creditKeys {
			check(t, db.Delete(append(creditKey(i), '+'), NoSync))
		}
		check(t, db.Flush())
		time.Sleep(time.Hour)
		if n := db.Metrics().CompactedWrittenBytes - before; n > 0 {
			t.Errorf("%d bytes were rewritten", n)
		}
	})
}

// The flush of a queue writes two SSTables. Whichever of its operations fails, both ends of the queue survive.
func TestFlushOfAQueueIsAtomic(t *testing.T) {
	const length = 100
	for failing, hasFailed := int64(1), true; hasFailed; failing++ {
		synctest.Test(t, func(t *testing.T) {
			disk, left := vfs.NewMem(), new(atomic.Int64)
			o := Options{MemtableBytes: 256 << 10, FS: vfs.NewFault(disk, func(vfs.Op) error {
				if left.Add(-1) == 0 {
					return errors.New("injected")
				}
				return nil
			})}
			db := mustOpen(t, "data", o)
			for i := range 2 * length {
				check(t, db.Put(creditKey(i), make([]byte, 1000), NoSync))
				if i == length-1 {
					check(t, db.Flush())
				}
			}
			check(t, db.Delete(creditKey(0), Sync))
			left.Store(failing)
			err := db.Flush()
			hasFailed = left.Swap(0) <= 0
			if n := db.Metrics().Levels[compaction.NumLevels-1].Entries; err == nil && n != length {
				t.Errorf("the bottom level has %d entries", n)
			}
			_ = db.Close() // it may report the failure
			db = mustOpen(t, "data", o)
			defer mustClose(t, db)
			for i := range 2 * length {
				if has, err := db.Has(creditKey(i)); has != (i > 0) || err != nil {
					t.Fatalf("operation %d has failed; key %d exists: %v, %v", failing, i, has, err)
				}
			}
		})
	}
}

// Without a manifest, one SSTable of such a flush must not be taken as proof that the WAL is obsolete.
func TestSalvageAfterHalfOfAFlush(t *testing.T) {
	const length = 100
	disk, isFailing := vfs.NewMem(), new(atomic.Bool)
	var failedTable atomic.Value
	db := mustOpen(t, "data", Options{MemtableBytes: 256 << 10, FS: vfs.NewFault(disk, func(op vfs.Op) error {
		if isFailing.Load() && op.Kind == vfs.OpSync && strings.HasSuffix(op.Name, datadir.TableSuffix) {
			failedTable.CompareAndSwap(nil, op.Name)
		}
		if failedTable.Load() != nil {
			return errors.New("the process has died")
		}
		return nil
	})})
	for i := range 2 * length {
		check(t, db.Put(creditKey(i), make([]byte, 1000), NoSync))
		if i == length-1 {
			check(t, db.Compact(t.Context(), nil, nil))
		}
	}
	check(t, db.Delete(creditKey(0), Sync))
	isFailing.Store(true)
	_, _ = db.Flush(), db.Close() // both fail
	check(t, disk.Remove(failedTable.Load().(string)), disk.Remove(datadir.ManifestName("data", db.manifest.Num)))
	_, err := Salvage(t.Context(), disk, "data", "saved", SalvageOptions{})
	check(t, err)
	db = mustOpen(t, "saved", Options{FS: disk})
	defer mustClose(t, db)
	for i := range 2 * length {
		if has, err := db.Has(creditKey(i)); has != (i > 0) || err != nil {
			t.Fatalf("key %d exists: %v, %v", i, has, err)
		}
	}
}

func TestCloseReclaimsGarbageOnlyAfterAWrite(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		db, o := openCompacted(t, compaction.Config{})
		for i := range creditKeys * 3 / 4 {
			check(t, db.Delete(creditKey(i), NoSync))
		}
		mustClose(t, db)
		o.FS = slowCreateFS{o.FS}
		for _, writes := range []bool{false, true} {
			db = mustOpen(t, "data", o)
			if writes {
				check(t, db.Put([]byte("key"), nil, NoSync))
			}
			mustClose(t, db)
			if n := db.counters.compactedWritten.Load(); (n > 0) != writes {
				t.Errorf("the program has written: %v; compactions wrote %d bytes", writes, n)
			}
		}
	})
}

// slowCreateFS keeps a background compaction from finishing before Close, in simulated time.
type slowCreateFS struct{ vfs.FS }

func (s slowCreateFS) Create(name string) (vfs.File, error) {
	if strings.HasSuffix(name, ".sst") {
		time.Sleep(time.Millisecond)
	}
	return s.FS.Create(name)
}
