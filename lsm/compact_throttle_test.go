package lsm

import (
	"context"
	"errors"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"kvd/compaction"
	"kvd/lsm/internal/datadir"
	"kvd/lsm/internal/pacing"
	"kvd/lsm/vfs"
)

// A compaction that only reclaims space pauses, but only while no caller waits for it.
func TestGarbageCompactionIsThrottled(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		db := mustOpen(t, "data", Options{FS: vfs.NewMem()})
		defer db.Close()
		m := &compactionRun{Job: compaction.Job{Reason: compaction.Garbage}, background: true}
		ctx, cancel := context.WithCancel(t.Context())
		rest := db.compactor.throttleFor(ctx, m)
		const worked = 10 * time.Millisecond
		took := func() time.Duration {
			began := time.Now()
			rest(worked)
			return time.Since(began)
		}
		if got := took(); got < worked || got != time.Duration(m.paused.Load()) {
			t.Errorf("it rested for %v, and counts %v", got, time.Duration(m.paused.Load()))
		}
		for what, set := range map[string]func(is bool){
			"Compact waits": func(is bool) {
				if db.activeCalls = 0; is {
					db.activeCalls = 1
				}
			},
			"a reader wants its tables merged": func(is bool) {
				if db.compactor.requested = nil; is {
					db.compactor.requested = new(compaction.Manual)
				}
			},
			"other merges are due": func(is bool) {
				if db.pace.pressure = 0; is {
					db.pace.pressure = 0.01
				}
			},
			"the disk is full": func(is bool) {
				if db.failure.Store(nil); is {
					db.failure.Store(&failure{err: errors.New("full"), transient: true})
				}
			},
		} {
			db.mu.Lock()
			set(true)
			db.mu.Unlock()
			if got := took(); got > 0 {
				t.Errorf("it rested for %v although %s", got, what)
			}
			db.mu.Lock()
			set(false)
			db.mu.Unlock()
		}
		cancel()
		if got := took(); got > 0 {
			t.Errorf("Close waited for %v", got)
		}
	})
}

// An idle compaction pauses only while there are requests, even if they are less frequent than its
// pauses. The reads of compactions do not count.
func TestIdleCompactionYieldsToReads(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		db := mustOpen(t, "data", Options{FS: vfs.NewMem()})
		defer db.Close()
		m := &compactionRun{Job: compaction.Job{Reason: "idle", Idle: true}, background: true}
		write := func() error { return db.Put([]byte("k"), nil, NoSync) }
		read := func() error { _, err := db.Get([]byte("k")); return err }
		if err := errors.Join(write(), db.Compact(t.Context(), nil, nil), write(), db.Flush()); err != nil {
			t.Fatal(err)
		}
		rest := db.compactor.throttleFor(t.Context(), m)
		pauses := func() bool {
			awaitRest(db) // nothing pauses until the cleaner has released the flushed memtables
			before := m.paused.Load()
			rest(time.Millisecond)
			return m.paused.Load() > before
		}
		if err := db.Compact(t.Context(), nil, nil); err != nil || pauses() {
			t.Fatalf("the compaction paused although there was no request (error %v)", err)
		}
		for i, request := range []func() error{read, write} {
			if err := request(); err != nil || !pauses() || !pauses() {
				t.Errorf("it did not pause twice after request %d (error %v)", i, err)
			}
			if time.Sleep(activityMemory); pauses() {
				t.Errorf("it still pauses %v after request %d", activityMemory, i)
			}
		}
	})
}

// Compactions that are due, or that run on a nearly full disk, do not pause.
func TestUnthrottledCompactions(t *testing.T) {
	disk := vfs.NewMem()
	db := mustOpen(t, "data", Options{FS: disk})
	defer db.Close()
	for _, m := range []*compactionRun{
		{Job: compaction.Job{Reason: "level 0"}, background: true},
		{Job: compaction.Job{Reason: compaction.Garbage}}, // by Compact
	} {
		if rest := db.compactor.throttleFor(t.Context(), m); rest != nil {
			rest(time.Hour)
		}
		if m.paused.Load() > 0 {
			t.Errorf("%v rests, looped: %v", m.Job, m.background)
		}
	}
	used, _, err := disk.Usage("data")
	if err != nil {
		t.Fatal(err)
	}
	disk.SetCapacity(used + used/20)
	db.disk.Measure()
	m := &compactionRun{Job: compaction.Job{Reason: compaction.Garbage}, background: true}
	if db.compactor.throttleFor(t.Context(), m)(time.Hour); m.paused.Load() > 0 {
		t.Error("a merge rests while the disk is nearly full")
	}
}

// Under a server, a compaction that is due yields too, but less and less as a write delay approaches.
func TestCompactionYieldsUntilWritesWouldBeDelayed(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		db := mustOpen(t, "data", Options{FS: vfs.NewMem()})
		defer db.Close()
		synctest.Wait()
		m := &compactionRun{Job: compaction.Job{Reason: "level 0"}, background: true}
		rest := db.compactor.throttleFor(t.Context(), m)
		var deferred time.Duration
		db.Hooks().SetCompactionYield(func(_ context.Context, worked time.Duration) { deferred = worked })
		previous := time.Millisecond
		for pressure := 0.0; pressure < 2; pressure += 0.05 {
			db.mu.Lock()
			db.pace.pressure = pressure
			db.mu.Unlock()
			deferred = 0
			rest(time.Millisecond)
			isNearDelay := compaction.Delay(pressure+0.1, 1<<20, 0) > 0
			if deferred > previous || deferred < previous-time.Millisecond/5 || isNearDelay && deferred > 0 {
				t.Errorf("at pressure %.2f, it yields for %v of 1ms, after %v", pressure, deferred, previous)
			}
			previous = deferred
		}
		// No writer updates the pressure after a load.
		time.Sleep(2 * paceUpdateInterval)
		if rest(time.Millisecond); deferred != time.Millisecond {
			t.Errorf("after the backlog has gone, it yields for %v of 1ms", deferred)
		}
	})
}

func TestUploadsAndTheBackgroundScrubYieldToAServer(t *testing.T) {
	const size = 2 << 20
	for name, c := range map[string]struct {
		o     Options
		reads int64 // of the SSTable
	}{
		"upload": {Options{Tier: Tier{After: time.Hour}, ScrubPeriod: -1}, 2},
		"scrub":  {Options{ScrubPeriod: time.Hour}, 1},
	} {
		synctest.Test(t, func(t *testing.T) {
			c.o.FS, c.o.Compression = vfs.NewMem(), NoCompression
			if c.o.Tier.After > 0 {
				c.o.Tier.Store = newMemoryStore(t)
			}
			db := mustOpen(t, "data", c.o)
			defer mustClose(t, db)
			check(t, db.Put([]byte("key"), make([]byte, size), NoSync), db.Compact(t.Context(), nil, nil))
			var charged atomic.Int64
			db.Hooks().SetCompactionYield(func(_ context.Context, used time.Duration) { charged.Add(int64(used)) })
			time.Sleep(3 * time.Hour)
			if got := time.Duration(charged.Load()); got < pacing.DiskTime(c.reads*size)*9/10 {
				t.Errorf("the %s was charged %v", name, got)
			}
		})
	}
}

func TestRequestedWorkDoesNotYieldOnANearlyFullDisk(t *testing.T) {
	disk := vfs.NewMem()
	db := mustOpen(t, "data", Options{FS: disk})
	defer mustClose(t, db)
	other, err := disk.Create("other") // so that 5% of the disk are enough for the database
	check(t, err)
	_, err = other.WriteAt(make([]byte, 8<<20), 0)
	check(t, err, other.Close())
	for _, isTight := range []bool{false, true} {
		if used, _, _ := disk.Usage("data"); isTight {
			disk.SetCapacity(used + used/20)
			db.disk.Measure()
		}
		hasYielded := false
		ctx := db.Hooks().WithYield(t.Context(), func(context.Context, time.Duration) { hasYielded = true })
		_, err := db.Scrub(ctx)
		if err != nil || hasYielded == isTight {
			t.Errorf("nearly full: %v; yielded: %v; error %v", isTight, hasYielded, err)
		}
	}
}

func TestDeletionInStepsLeavesCheckpointsIntact(t *testing.T) {
	o, value := Options{Compression: NoCompression}, make([]byte, 3*freeStepBytes)
	db, saved := mustOpen(t, t.TempDir(), o), t.TempDir()
	db.Hooks().SetCompactionYield(func(context.Context, time.Duration) {})
	check(t, db.Put([]byte("key"), value, NoSync), db.Checkpoint(saved))
	check(t, db.Put([]byte("key"), value, NoSync), db.Compact(t.Context(), nil, nil))
	mustClose(t, db)
	db = mustOpen(t, saved, o)
	defer mustClose(t, db)
	if got, err := db.Get([]byte("key")); len(got) != len(value) {
		t.Errorf("the checkpoint has %d bytes: %v", len(got), err)
	}
}

// A program such as cp or tar may still be reading an SSTable when it becomes obsolete.
func TestDeletionInStepsLeavesOpenFilesIntact(t *testing.T) {
	dir, value := t.TempDir(), make([]byte, 3*freeStepBytes)
	db := mustOpen(t, dir, Options{Compression: NoCompression})
	db.Hooks().SetCompactionYield(func(context.Context, time.Duration) {})
	check(t, db.Put([]byte("key"), value, NoSync), db.Flush())
	tables, err := datadir.ListFiles(vfs.OS, dir, datadir.FileTable)
	check(t, err)
	f, err := vfs.OS.Open(datadir.TableName(dir, tables[0]))
	check(t, err)
	defer f.Close()
	check(t, db.Delete([]byte("key"), NoSync), db.Compact(t.Context(), nil, nil))
	mustClose(t, db)
	if n, err := f.ReadAt(value, 0); err != nil {
		t.Errorf("read %d of %d bytes: %v", n, len(value), err)
	}
}
