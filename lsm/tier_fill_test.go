package lsm

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"kvd/cmd/kvprove/costs"
	"kvd/cmd/kvprove/testform"
	"kvd/lsm/vfs"
)

// withFillingDisk runs story on a tiered database that moves SSTables above half of its disk. fill
// lets another program fill the disk up to a share.
func withFillingDisk(t *testing.T, before func(method, name string) error,
	story func(t *testing.T, db *DB, fill func(share float64))) {
	synctest.Test(t, func(t *testing.T) {
		const capacity = 16 << 20
		store, disk := newMemoryStore(t), vfs.NewMem()
		store.before = before
		disk.SetCapacity(capacity)
		o := coldOptions(disk, store)
		o.Tier.DiskFull, o.MemtableBytes, o.RejectWhenStalled = 0.5, 256<<10, true // it watches the disk, as on a node
		db := coldDB(t, "d", o)
		defer mustClose(t, db)
		time.Sleep(time.Minute)
		if cold, _ := db.countCold(); cold > 0 {
			t.Fatalf("%d SSTables have moved from an empty disk", cold)
		}
		story(t, db, func(share float64) {
			check(t, disk.WriteFile("other", make([]byte, int64(share*capacity)-disk.UsedBytes())))
		})
		checkCold(t, db)
		check(t, disk.Remove("other"))
	})
}

// The disk was checked only every ten minutes, so an import was refused while the store stayed empty.
func TestFillingDiskStartsTheMoveToTheTier(t *testing.T) {
	var requests atomic.Int64
	count := func(string, string) error { requests.Add(1); return nil }
	withFillingDisk(t, count, func(t *testing.T, db *DB, fill func(float64)) {
		fill(0.7)
		time.Sleep(3 * time.Second)
		if cold, all := db.countCold(); cold != all {
			t.Errorf("%d of %d SSTables have moved", cold, all)
		}
		// The disk stays too full, but nothing is left to move.
		db.tiering.token <- struct{}{} // a further pass would wait for this, and leave its signal to the next
		before := requests.Load()
		time.Sleep(time.Minute)
		if len(db.tiering.fill.due) > 0 || requests.Load() > before {
			t.Error("an idle database keeps starting moves")
		}
		<-db.tiering.token
	})
}

func TestFullDiskAndUnreachableStoreCauseNoBusyLoop(t *testing.T) {
	var isUnavailable atomic.Bool
	var requests atomic.Int64
	refuse := func(string, string) error {
		if !isUnavailable.Load() {
			return nil
		}
		requests.Add(1)
		return ErrTierAway
	}
	withFillingDisk(t, refuse, func(t *testing.T, db *DB, fill func(float64)) {
		isUnavailable.Store(true)
		fill(0.98)
		time.Sleep(2 * time.Second)
		for range 600 {
			if err := db.Put(coldKey(1), coldValue(1), Sync); !errors.Is(err, ErrDiskFull) {
				t.Fatalf("Put returns %v, want ErrDiskFull", err)
			}
			time.Sleep(100 * time.Millisecond)
		}
		if n := requests.Load(); n == 0 || n > 20 { // a probe every five seconds, and the retries
			t.Errorf("%d requests in a minute", n)
		}
		isUnavailable.Store(false)
		time.Sleep(2 * storeProbeInterval)
		if cold, all := db.countCold(); cold != all {
			t.Errorf("%d of %d SSTables have moved after the outage", cold, all)
		}
	})
}

// sharedVolume is a tiered database of 4 MB, on a volume that another program fills.
type sharedVolume struct {
	*DB
	t     *testing.T
	disk  *vfs.Mem
	store *memoryStore

	checkpoints int // made by retainers
}

const (
	sharedPairs, sharedBytes = 8000, sharedPairs * 500
	sharedCapacity           = 128 << 20
)

func withSharedVolume(t *testing.T, threshold float64, story func(v *sharedVolume)) {
	synctest.Test(t, func(t *testing.T) {
		v := &sharedVolume{t: t, disk: vfs.NewMem(), store: newMemoryStore(t)}
		v.disk.SetCapacity(sharedCapacity)
		o := coldOptions(v.disk, v.store)
		o.Tier.DiskFull, o.MemtableBytes, o.RejectWhenStalled = threshold, 256<<10, true
		o.Tier.CacheBytes = sharedBytes / 4
		v.DB = mustOpen(t, "d", o)
		defer mustClose(t, v.DB)

		for i := range sharedPairs {
			check(t, v.Put(coldKey(i), coldValue(i), NoSync))
		}
		check(t, v.Compact(t.Context(), nil, nil))
		time.Sleep(time.Minute)
		story(v)
	})
}

// fillTo lets another program bring the usage of the volume to the given bytes.
func (v *sharedVolume) fillTo(bytes int64) {
	check(v.t, v.disk.WriteFile("other", make([]byte, bytes-v.disk.UsedBytes())))
}

// uploaded returns the size of all objects, relative to the database.
func (v *sharedVolume) uploaded() float64 {
	v.store.mu.Lock()
	defer v.store.mu.Unlock()
	bytes := 0
	for _, o := range v.store.objects {
		bytes += len(o.data)
	}
	return float64(bytes) / sharedBytes
}

// retainers hold the files of a database until release is called.
var retainers = map[string]func(v *sharedVolume) (release func()){
	"an iterator": func(v *sharedVolume) func() {
		it := v.NewIter(IterOptions{})
		return func() { check(v.t, it.Close()) }
	},
	"a checkpoint": func(v *sharedVolume) func() {
		v.checkpoints++
		dir := fmt.Sprint("copy", v.checkpoints)
		check(v.t, v.Checkpoint(dir))
		return func() {
			names, err := v.disk.List(dir)
			check(v.t, err)
			for _, name := range names {
				check(v.t, v.disk.Remove(dir+"/"+name))
			}
		}
	},
}

// Retained files kept the usage up, so the same excess moved again and again.
func TestCostTableOfMovesBesideRetainedFiles(t *testing.T) {
	testform.Slow(t)
	const excess = sharedBytes / 10
	for name, retain := range retainers {
		withSharedVolume(t, 0.5, func(v *sharedVolume) {
			release := retain(v)
			v.fillTo(sharedCapacity/2 + excess)
			time.Sleep(3 * maxCheckInterval)
			release()
			time.Sleep(2 * maxCheckInterval)

			if v.disk.UsedBytes() > sharedCapacity/2 {
				v.t.Errorf("%s: the volume is still above the threshold", name)
			}
			costs.Check(v.t, "engine, tier, an excess of 0.1 beside "+name,
				costs.Counts{"uploaded": v.uploaded()})
		})
	}
}

// A move that had skipped all SSTables counted as the one move between two regular checks.
func TestBriefCheckpointDoesNotPostponeTheMove(t *testing.T) {
	withSharedVolume(t, 0.7, func(v *sharedVolume) {
		release := retainers["a checkpoint"](v)
		v.fillTo(sharedCapacity*7/10 + 1<<20)
		time.Sleep(time.Minute)

		release()
		time.Sleep(10 * time.Second)
		if v.uploaded() == 0 {
			v.t.Error("nothing has moved")
		}
	})
}

// Each output of a compaction was uploaded at once, and downloaded by the next compaction.
func TestCostTableOfMovesBesideOverwrites(t *testing.T) {
	testform.Slow(t)
	withSharedVolume(t, 0.5, func(v *sharedVolume) {
		v.fillTo(sharedCapacity * 6 / 10)
		time.Sleep(3*maxCheckInterval + time.Second) // the growth is over, and everything has moved
		before := v.uploaded()

		random := rand.New(rand.NewPCG(1, 1))
		for i := range 5 * sharedPairs {
			check(v.t, v.Put(coldKey(random.IntN(sharedPairs)), coldValue(i), NoSync))
			time.Sleep(time.Millisecond)
		}
		costs.Check(v.t, "engine, tier, overwrites above the threshold",
			costs.Counts{"uploaded": v.uploaded() - before})
	})
}

// Each new checkpoint shared all SSTables again, so none ever moved, and the disk filled.
func TestRotatingCheckpointsDoNotStopTheTier(t *testing.T) {
	withSharedVolume(t, 0.5, func(v *sharedVolume) {
		const excess = sharedBytes / 4
		deleteFirst := retainers["a checkpoint"](v)
		v.fillTo(sharedCapacity/2 + excess)
		time.Sleep(3 * maxCheckInterval)
		check(v.t, v.checkFiles(v.state.Load().version)) // Check would fill the cache of the tier

		check(v.t, v.Checkpoint("second"))
		deleteFirst()
		time.Sleep(5 * time.Second)
		if over := v.disk.UsedBytes() - sharedCapacity/2; over > excess/10 || v.uploaded() > 0.4 {
			v.t.Errorf("the volume is %d bytes above the threshold, and %.2f has moved", over, v.uploaded())
		}
		check(v.t, v.Check())
	})
}

// Retained SSTables moved only above the threshold, which a disk that rejects writes may never reach.
// Each new iterator or checkpoint retained them again.
func TestRotatingRetainersDoNotKeepADiskLow(t *testing.T) {
	for name, retain := range retainers {
		withSharedVolume(t, 0.999, func(v *sharedVolume) {
			release := retain(v)
			v.fillTo(sharedCapacity - 1<<20)
			for range 3 {
				time.Sleep(20 * time.Second)
				releaseNext := retain(v)
				release()
				release = releaseNext
			}
			defer release()

			time.Sleep(10 * time.Second)
			if isLow := v.DB.disk.State().IsLow; isLow || v.uploaded() == 0 {
				v.t.Errorf("%s: space is low: %v; %.2f of the database has moved", name, isLow, v.uploaded())
			}
			check(v.t, v.Check())
		})
	}
}

// A low disk moved its unshared SSTables first, and had only shared ones left when it filled again.
func TestLowDiskMovesOldSharedSSTablesFirst(t *testing.T) {
	withSharedVolume(t, 0.999, func(v *sharedVolume) {
		retainers["a checkpoint"](v)
		for i := sharedPairs; i < 2*sharedPairs; i++ {
			check(v.t, v.Put(coldKey(i), coldValue(i), NoSync))
		}
		check(v.t, v.Compact(v.t.Context(), coldKey(sharedPairs), nil))

		v.fillTo(sharedCapacity - 1<<20)
		time.Sleep(time.Minute)
		current := v.state.Load().version
		if oldest := current.tables[current.levels.Bottom()][0]; !oldest.inStore() {
			v.t.Errorf("the oldest SSTable is local, although %.2f has moved", v.uploaded())
		}
	})
}

// The space of a checkpoint that was never deleted counted as about to be freed, even while writes were rejected.
func TestLowDiskDoesNotWaitForACheckpoint(t *testing.T) {
	withSharedVolume(t, 0.5, func(v *sharedVolume) {
		retainers["a checkpoint"](v)
		v.fillTo(sharedCapacity/2 + sharedBytes/4)
		time.Sleep(time.Minute)
		if v.tiering.linked.bytes.Load() == 0 {
			v.t.Fatal("no shared SSTable has moved")
		}

		check(v.t, v.disk.Remove("other"))
		v.fillTo(sharedCapacity - 1<<20)
		time.Sleep(time.Minute)
		if kept := v.tiering.linked.numbers(); len(kept) > 0 {
			v.t.Errorf("the SSTables %v are still kept", kept)
		}
	})
}

// Another program fills the disk, so that a flush fails. Only a move can end that.
func TestTablesMoveAfterAFlushHasFoundTheDiskFull(t *testing.T) {
	t.Parallel()
	store := newMemoryStore(t)
	var isFull atomic.Bool
	disk := vfs.NewFault(vfs.NewMem(), func(op vfs.Op) error {
		isNewTable := op.Kind == vfs.OpCreate && strings.HasSuffix(op.Name, ".sst")
		if isNewTable && isFull.Load() && len(store.names()) == 0 {
			return syscall.ENOSPC
		}
		return nil
	})
	db := coldDB(t, "d", coldOptions(disk, store))
	defer mustClose(t, db)

	check(t, db.Put(coldKey(0), coldValue(0), NoSync))
	isFull.Store(true)
	if err := db.Flush(); !errors.Is(err, ErrDiskFull) {
		t.Fatalf("the flush: %v", err)
	}
	moveAll(t, db)
	if len(store.names()) == 0 {
		t.Fatal("no SSTable has moved")
	}
	awaitMetrics(t, db, "writes have resumed", func(Metrics) bool {
		return db.Put(coldKey(0), coldValue(0), NoSync) == nil
	})
	checkCold(t, db)
}
