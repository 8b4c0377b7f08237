package lsm

import (
	"errors"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"kvd/lsm/vfs"
)

// countWakeUps waits for the given time. It returns how often the background goroutines were woken, and in how many
// of those seconds the disk was measured.
func countWakeUps(db *DB, seconds int) (broadcasts int64, measurements int) {
	var count atomic.Int64
	var isDone atomic.Bool
	var waiter sync.WaitGroup
	waiter.Go(func() {
		db.mu.Lock()
		defer db.mu.Unlock()
		for !isDone.Load() {
			db.work.Wait()
			count.Add(1)
		}
	})
	for range seconds {
		before := db.disk.State()
		time.Sleep(time.Second)
		if db.disk.State() != before {
			measurements++
		}
	}
	broadcasts = count.Load()
	isDone.Store(true)
	db.wake()
	waiter.Wait()
	return broadcasts, measurements
}

func TestIdleDatabaseWakesOnlyForWork(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		disk := vfs.NewMem()
		disk.SetCapacity(1 << 40)
		db := mustOpen(t, "d", Options{FS: disk, SeparateValues: true})
		defer mustClose(t, db)
		check(t, db.Put([]byte("separated"), make([]byte, 5000), NoSync))
		for i := range 2000 {
			check(t, db.PutExpiring(coldKey(i), make([]byte, 1000), time.Now().Add(time.Hour), NoSync))
		}
		for _, wantEntries := range []uint64{2002, 2} {
			time.Sleep(time.Minute)
			if broadcasts, measurements := countWakeUps(db, 3500); broadcasts > 0 || measurements > 0 {
				t.Errorf("%d wake-ups and %d measurements of the disk", broadcasts, measurements)
			}
			if n := entriesInTree(db); n != wantEntries {
				t.Errorf("%d entries, want %d", n, wantEntries)
			}
		}
	})
}

func TestDiskThatFilledWhileIdleIsNoticedAtFirstUse(t *testing.T) {
	for name, isFull := range map[string]func(*DB) bool{
		"Disk": func(db *DB) bool { return db.Disk().IsFull },
		"Put":  func(db *DB) bool { return errors.Is(db.Put([]byte("k"), nil, NoSync), ErrDiskFull) },
	} {
		synctest.Test(t, func(t *testing.T) {
			s := newFillStory(t, 1, 64<<20, Options{})
			time.Sleep(time.Minute)
			s.takeRest()
			if !isFull(s.db) {
				t.Errorf("%s does not report the full disk", name)
			}
			s.disk.SetCapacity(1 << 30)
		})
	}
}
