package lsm

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"kvd/lsm/vfs"
)

const crowdedBytes, crowdedValueBytes = 8 << 20, 4000

// crowdedDB is a database on a small disk whose compactions are much slower than its writer.
type crowdedDB struct {
	*DB
	rand *rand.Rand
	keys int
}

// newCrowdedDB returns a database whose live data takes the given percentage of the disk.
func newCrowdedDB(t *testing.T, percent int, separates bool) *crowdedDB {
	disk := vfs.NewMem()
	disk.SetCapacity(crowdedBytes)
	fsys := vfs.NewFault(disk, func(op vfs.Op) error {
		if op.Kind == vfs.OpCreate && strings.HasSuffix(op.Name, ".sst") {
			time.Sleep(5 * time.Millisecond)
		}
		return nil
	})
	db := &crowdedDB{rand: rand.New(rand.NewPCG(1, 2)), keys: crowdedBytes / 100 * percent / crowdedValueBytes}
	db.DB = mustOpen(t, "data", Options{FS: fsys, MemtableBytes: 1 << 20, CacheBytes: 32 << 20,
		Compression: NoCompression, SeparateValues: separates, ScrubPeriod: -1})
	t.Cleanup(func() { mustClose(t, db.DB) })
	for i := range db.keys {
		check(t, db.Put(fmt.Appendf(nil, "%09d", i), make([]byte, crowdedValueBytes), NoSync))
	}
	return db
}

// write commits a batch of random keys below limit.
func (db *crowdedDB) write(pairs, limit int) error {
	var b Batch
	for range pairs {
		b.Put(fmt.Appendf(nil, "%09d", db.rand.IntN(limit)), make([]byte, crowdedValueBytes))
	}
	return db.Apply(&b, NoSync)
}

func TestOverwritesSlowDownInsteadOfFillingTheDisk(t *testing.T) {
	for _, x := range []struct {
		percent, batch int
		separates      bool
	}{{60, 1, false}, {70, 1, false}, {65, 1, true}, {60, 25, false}} {
		t.Run(fmt.Sprintf("%+v", x), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				db := newCrowdedDB(t, x.percent, x.separates)
				for i := range db.keys / x.batch {
					if err := db.write(x.batch, db.keys); err != nil {
						t.Fatalf("write %d: %v\n%+v\n%v", i, err, db.Disk(), db.Metrics())
					}
				}
				t.Logf("writes were delayed for %v", db.Metrics().PaceTime)
				time.Sleep(10 * time.Second)
				if db.pace.active() {
					t.Error("an idle database still delays writes")
				}
			})
		})
	}
}

func TestDiskWithoutReclaimableSpaceRefusesPromptly(t *testing.T) {
	for _, isPinned := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			db := newCrowdedDB(t, 70, false)
			limit := 1 << 29
			if isPinned {
				defer db.NewSnapshot().Close()
				limit = db.keys
			}
			var err error
			for began := time.Now(); err == nil && time.Since(began) < 3*time.Second; {
				err = db.write(1, limit)
			}
			if !errors.Is(err, ErrDiskFull) {
				t.Errorf("pinned: %v; the last write returned %v", isPinned, err)
			}
			check(t, db.Delete([]byte("000000000"), Sync))
		})
	}
}

func TestDeletesDoNotWaitBehindWritesThatLackSpace(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		db := newCrowdedDB(t, 78, false)
		time.Sleep(time.Second)
		pauseCompactions(db.DB)
		for !db.pace.space.isLimiting.Load() || db.pace.nextSlot.Load() == 0 {
			check(t, db.write(1, db.keys))
			time.Sleep(time.Second)
		}
		db.pace.nextSlot.Add(int64(time.Minute)) // the delays of other writers
		before := db.Metrics().PaceTime
		check(t, db.Delete([]byte("000000000"), NoSync))
		if delay := db.Metrics().PaceTime - before; delay > 0 {
			t.Errorf("the delete was delayed for %v", delay)
		}
	})
}
