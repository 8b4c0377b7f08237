package lsm

import (
	"errors"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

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
		if len(db.tiering.filling) > 0 || requests.Load() > before {
			t.Error("an idle database keeps starting moves")
		}
		<-db.tiering.token
	})
}

func TestFullDiskAndUnreachableStoreCauseNoBusyLoop(t *testing.T) {
	var isAway atomic.Bool
	var requests atomic.Int64
	refuse := func(string, string) error {
		if !isAway.Load() {
			return nil
		}
		requests.Add(1)
		return ErrTierAway
	}
	withFillingDisk(t, refuse, func(t *testing.T, db *DB, fill func(float64)) {
		isAway.Store(true)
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
		isAway.Store(false)
		time.Sleep(2 * storeProbeInterval)
		if cold, all := db.countCold(); cold != all {
			t.Errorf("%d of %d SSTables have moved after the outage", cold, all)
		}
	})
}
