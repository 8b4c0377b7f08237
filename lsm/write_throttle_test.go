package lsm

import (
	"context"
	"errors"
	"fmt"
	"math"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"kvd/compaction"
	"kvd/lsm/internal/datadir"
	"kvd/lsm/vfs"
)

// On a slow disk a memtable lasts long, so throttled writers must recompute a delay that is no
// longer needed.
func TestThrottledWriterRecomputesDelay(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		db := mustOpen(t, "data", Options{FS: vfs.NewMem()})
		put := func() {
			t.Helper()
			if err := db.Put([]byte("k"), make([]byte, 1000), NoSync); err != nil {
				t.Fatal(err)
			}
		}
		for range 3 {
			db.pace.nanosPerByte.Store(math.Float64bits(1e5)) // 100 ms for each put
			time.Sleep(2 * paceUpdateInterval)
			began := time.Now()
			if put(); db.pace.active() || time.Since(began) > 0 {
				t.Errorf("an empty tree delays writers, by %v", time.Since(began))
			}
			db.pace.nanosPerByte.Store(math.Float64bits(1e5))
			for range 5 {
				put()
			}
			if !db.pace.active() {
				t.Error("looked at again before the time")
			}
		}
		mustClose(t, db)
	})
}

// When throttling ends, queued writers wake up and new writers do not wait.
func TestLiftedDelayIsOver(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		db := mustOpen(t, "data", Options{FS: vfs.NewMem()})
		defer mustClose(t, db)
		delayed := func() {
			db.pace.lastUpdate.Store(int64(time.Since(db.pace.epoch))) // keep the delay that is set here
			db.pace.nanosPerByte.Store(math.Float64bits(1))
		}
		began := time.Now()
		delayed()
		var wg sync.WaitGroup
		for range 20 {
			wg.Go(func() { _ = db.pace.wait(t.Context(), int(maxCommitDelay)) })
		}
		time.Sleep(maxCommitDelay / 2)
		db.mu.Lock()
		db.pace.updateLocked() // the tree is empty
		db.mu.Unlock()
		wg.Wait()
		if took := time.Since(began); took > maxCommitDelay/2+pacePoll {
			t.Errorf("who waited went on after %v", took)
		}
		delayed()
		again := time.Now()
		err := db.pace.wait(t.Context(), int(paceQuantum))
		if err != nil || time.Since(again) > paceQuantum {
			t.Errorf("who came later waited %v: %v", time.Since(again), err)
		}
	})
}

// Throttled writers sleep rarely and for long, so that throttling does not raise the p99 latency.
func TestDelayedWritersSleepSeldom(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		db := mustOpen(t, "data", Options{FS: vfs.NewMem()})
		defer mustClose(t, db)
		const delay, puts = 10 * time.Microsecond, 10_000
		began, waited := time.Now(), 0
		for range puts {
			db.pace.lastUpdate.Store(int64(time.Since(db.pace.epoch))) // keep the delay that is set here
			at := time.Now()
			db.pace.nanosPerByte.Store(math.Float64bits(1))
			if err := db.pace.wait(t.Context(), int(delay)); err != nil {
				t.Fatal(err)
			}
			if time.Since(at) > 0 {
				waited++
			}
		}
		took, all := time.Since(began), delay*puts
		if want := int(all / paceQuantum); waited < want-1 || waited > want {
			t.Errorf("%d of %d writes waited, want %d", waited, puts, want)
		}
		if took < all-paceQuantum || took > all {
			t.Errorf("%d writes of %v each took %v", puts, delay, took)
		}
	})
}

// Callers that time out and retry must not queue behind their own abandoned writes.
func TestTimedOutWritesDoNotDelayOthers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		db := mustOpen(t, "data", Options{FS: vfs.NewMem()})
		defer mustClose(t, db)
		const callers, share, stallTimeout, long = 8, 50 * time.Millisecond, 300 * time.Millisecond,
			10 * time.Second
		var done, late atomic.Int64
		var wg sync.WaitGroup
		began := time.Now()
		for i := range callers {
			wg.Go(func() {
				var b Batch
				for n := 0; time.Since(began) < long; n++ {
					b.Reset()
					b.Put(fmt.Appendf(nil, "%d/%d", i, n), []byte("v"))
					db.pace.lastUpdate.Store(int64(time.Since(db.pace.epoch))) // keep the delay:
					db.pace.nanosPerByte.Store(math.Float64bits(float64(share) / float64(b.Bytes())))
					ctx, cancel := context.WithTimeout(t.Context(), stallTimeout)
					requested := time.Now()
					err := db.ApplyContext(ctx, &b, NoSync)
					cancel()
					_, missing := db.Get(fmt.Appendf(nil, "%d/%d", i, n))
					there := missing == nil
					switch {
					case err == nil && there && time.Since(requested) <= stallTimeout-paceMargin:
						done.Add(1)
					case errors.Is(err, ErrTooLate) && !there && time.Since(requested) <= stallTimeout+pacePoll:
						late.Add(1)
						time.Sleep(time.Millisecond)
					default:
						t.Errorf("after %v: %v, there: %v", time.Since(requested), err, there)
					}
				}
			})
		}
		wg.Wait()
		if maximum := int64(long / share); done.Load() < maximum*9/10 || late.Load() == 0 {
			t.Errorf("%d of at most %d writes were done, %d came too late", done.Load(), maximum, late.Load())
		}
	})
}

// A write that is canceled during its delay writes nothing and does not delay other writes.
func TestCanceledWriterReturnsItsSlot(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		db := mustOpen(t, "data", Options{FS: vfs.NewMem()})
		defer mustClose(t, db)
		db.pace.lastUpdate.Store(int64(time.Since(db.pace.epoch)))
		db.pace.nanosPerByte.Store(math.Float64bits(float64(maxCommitDelay)))
		ctx, cancel := context.WithCancel(t.Context())
		time.AfterFunc(maxCommitDelay/2, cancel)
		var b Batch
		b.Put([]byte("k"), []byte("v"))
		free := db.pace.nextSlot.Load()
		if err := db.ApplyContext(ctx, &b, NoSync); !errors.Is(err, ErrTooLate) {
			t.Errorf("given up: %v", err)
		}
		if got := db.pace.nextSlot.Load(); got > free+int64(maxCommitDelay/2) {
			t.Errorf("the next turn is in %v", time.Duration(got))
		}
		if _, err := db.Get([]byte("k")); !errors.Is(err, ErrNotFound) {
			t.Errorf("it is there: %v", err)
		}
	})
}

// A flush that takes twice as long as the previous one must not stall writers. In this test only
// SSTable syncs and the pacer's delays take time.
func TestLateFlushCausesNoStall(t *testing.T) {
	for _, usual := range []time.Duration{20 * time.Millisecond, 100 * time.Millisecond} {
		synctest.Test(t, func(t *testing.T) {
			var flushes atomic.Int32
			fsys := vfs.NewFault(vfs.NewMem(), func(o vfs.Op) error {
				if o.Kind == vfs.OpSync && strings.HasSuffix(o.Name, datadir.TableSuffix) {
					time.Sleep(usual) // a flush: there is no compaction
					if flushes.Add(1)%5 == 0 {
						time.Sleep(usual)
					}
				}
				return nil
			})
			db := mustOpen(t, "data", Options{FS: fsys, MemtableBytes: 1 << 20,
				Compaction: compaction.Config{LevelZeroTrigger: 1 << 20}})
			worst := time.Duration(0)
			for i := range 40_000 {
				began := time.Now()
				if err := db.Put(fmt.Appendf(nil, "%08d", i), make([]byte, 1000), NoSync); err != nil {
					t.Fatal(err)
				}
				if flushes.Load() > 3 { // the duration of a flush is unknown before
					worst = max(worst, time.Since(began))
				}
			}
			if n := flushes.Load(); n < 20 || worst > paceQuantum+2*time.Millisecond {
				t.Errorf("%d flushes of %v or twice that; the longest write took %v", n, usual, worst)
			}
			mustClose(t, db)
		})
	}
}
