package procs

import (
	"context"
	"os"
	"runtime"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"
)

// load simulates the system for follow. CPU usage is in hundredths of a processor.
type load struct {
	atomic.Int64
	limit atomic.Int64 // CPU quota, in hundredths of a processor
	there atomic.Int64 // available processors
	reads atomic.Int64 // pages read from disk per second
	end   func()
	gap   atomic.Int64 // time from a reduction to the next sample; 0 until then
}

// following runs follow with four processors until the end of the test.
func following(t *testing.T) *load {
	if given, set := os.LookupEnv("GOMAXPROCS"); set {
		os.Unsetenv("GOMAXPROCS")
		t.Cleanup(func() { os.Setenv("GOMAXPROCS", given) })
	}
	l := new(load)
	l.limit.Store(6400)
	l.there.Store(4)
	last, used, ones := time.Now(), usage{}, 0
	measure := func() (usage, bool) {
		since := time.Since(last)
		ones++
		if Now() > 1 {
			ones = 0
		} else if ones == 2 { // the first is right after the change
			l.gap.Store(int64(since))
		}
		last = last.Add(since)
		used.cpu += since * time.Duration(l.Load()) / 100
		used.blocks += 8 * l.reads.Load() * int64(since) / int64(time.Second)
		return used, true
	}
	limit := func() float64 { return float64(l.limit.Load()) / 100 }
	reset := func() int {
		n := int(l.there.Load())
		runtime.GOMAXPROCS(n)
		return n
	}
	ctx, cancel := context.WithCancel(context.Background())
	var wg sync.WaitGroup
	wg.Go(func() { follow(ctx, system{measure, limit, reset}) })
	l.end = sync.OnceFunc(func() {
		cancel()
		wg.Wait()
		n, got := Now(), runtime.GOMAXPROCS(0)
		runtime.SetDefaultGOMAXPROCS()
		if n < 3 || got != n || reduced.Load() {
			t.Errorf("%d processors are left, and said to be %d", got, n)
		}
		All()
	})
	t.Cleanup(func() {
		l.end()
		jobs.Store(0) // left over if the test failed
	})
	await(t, "it does not follow", func() bool { return maxProcs.Load() == 4 })
	return l
}

func await(t *testing.T, what string, ok func() bool) {
	t.Helper()
	for end := time.Now().Add(30 * time.Second); !ok(); time.Sleep(time.Millisecond) {
		if time.Now().After(end) {
			t.Fatal(what)
		}
	}
}

// A light load gets one processor. Announced work gets all processors before it starts.
func TestFollow(t *testing.T) { synctest.Test(t, testFollow) }

func testFollow(t *testing.T) {
	l := following(t)
	l.Store(30)
	one := func() bool { return Now() == 1 && runtime.GOMAXPROCS(0) == 1 }
	await(t, "a light load keeps all processors", one)
	if All() != 4 {
		t.Errorf("%d of one processor are all", All())
	}
	if !Idle() {
		t.Error("three of four processors are not idle")
	}
	for range 2 {
		Begin()
		if Idle() || Now() != 4 || runtime.GOMAXPROCS(0) != 4 {
			t.Errorf("work begins with %d processors", Now())
		}
	}
	End()
	time.Sleep(2 * settleDelay)
	if Now() != 4 {
		t.Errorf("work goes on with %d processors", Now())
	}
	End()
	await(t, "a light load keeps what work has left", one)
	// After a reduction, the next sample must use the short interval. With the long one, it would count as late.
	await(t, "with few processors the looks come as seldom as with all", func() bool {
		gap := time.Duration(l.gap.Swap(0))
		if gap >= intervalAll {
			Begin()
			End()
		}
		return gap > 0 && gap < intervalAll
	})
	await(t, "a light load keeps all processors", one)
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	if Follow(ctx); ctx.Err() != nil {
		t.Error("a second one follows too")
	}
	l.Store(350)
	await(t, "more load gets no more processors", func() bool { return Now() == 4 })
}

// Begin returns with all processors, even if Follow is changing their number concurrently.
func TestBeginRestoresAllProcessors(t *testing.T) {
	following(t)
	var done atomic.Bool
	var wg sync.WaitGroup
	for range 3 {
		wg.Go(func() {
			for !done.Load() {
				Begin()
				runtime.Gosched()
				if n := Now(); n != 4 {
					t.Errorf("work goes on with %d processors", n)
				}
				End()
				runtime.Gosched()
			}
		})
	}
	for times := 0; times < 100; {
		set(1)
		if Now() == 1 {
			times++
		}
		runtime.Gosched()
		set(4)
	}
	done.Store(true)
	wg.Wait()
}

// Goroutines that wait for the disk hold processors but use little CPU time. One processor would appear sufficient,
// although 64 clients that read from disk get twice the throughput with two.
func TestFollowRestoresAllWhenIOBound(t *testing.T) {
	synctest.Test(t, testFollowRestoresAllWhenIOBound)
}

func testFollowRestoresAllWhenIOBound(t *testing.T) {
	l := following(t)
	l.Store(40)
	await(t, "a light load keeps all", func() bool { return Now() == 1 })
	l.reads.Store(2000)
	await(t, "much waiting gets no more than one", func() bool { return Now() == 4 })
	time.Sleep(2 * settleDelay)
	if n := Now(); n != 4 {
		t.Errorf("%d processors while many wait", n)
	}
	l.reads.Store(500)
	await(t, "all are kept when few wait", func() bool { return Now() == 1 })
}

// If Follow stops while Begin is waiting, the number of processors must not be reported as zero.
func TestBeginWhileFollowStops(t *testing.T) {
	for range 20 {
		l := following(t)
		l.Store(30)
		await(t, "a light load keeps all processors", func() bool {
			set(1)
			return Now() == 1
		})
		var wg sync.WaitGroup
		for range 3 {
			wg.Go(func() {
				Begin()
				End()
			})
		}
		l.end()
		wg.Wait()
		if Now() < 1 {
			t.Fatal("no processors")
		}
	}
}

// Follow does nothing if GOMAXPROCS is set in the environment, or if the platform does not report CPU time.
func TestFollowDisabled(t *testing.T) {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	told := true
	sys := system{func() (usage, bool) { return usage{}, told }, cpuLimit, defaultProcessors}
	t.Setenv("GOMAXPROCS", "2")
	follow(ctx, sys)
	os.Unsetenv("GOMAXPROCS")
	told = false
	follow(ctx, sys)
	if ctx.Err() != nil {
		t.Error("it follows")
	}
}

// A container with half a processor must not spend its quota on polling, which raises the p99.9 latency from 3 ms to 30
// ms.
func TestNoPollingUnderSmallQuota(t *testing.T) { synctest.Test(t, testNoPollingUnderSmallQuota) }

func testNoPollingUnderSmallQuota(t *testing.T) {
	l := following(t)
	l.Store(30)
	await(t, "a light load keeps all processors", Idle)
	l.limit.Store(150)
	await(t, "polling goes on under a limit of 1.5 processors", func() bool {
		return !Idle() && Now() == 4
	})
	time.Sleep(2 * settleDelay)
	if Idle() || Now() != 4 {
		t.Errorf("%d processors under a limit of 1.5", Now())
	}
	l.limit.Store(200)
	await(t, "all processors are kept without the limit", Idle)
}

// Follow adapts when a running container is given more processors, and then fewer.
func TestProcessorCountChanges(t *testing.T) { synctest.Test(t, testProcessorCountChanges) }

func testProcessorCountChanges(t *testing.T) {
	l := following(t)
	for _, n := range []int64{7, 3} {
		l.Store(0)
		await(t, "an idle process has not all", func() bool { return Now() > 1 })
		l.there.Store(n)
		l.Store(30)
		await(t, "a light load keeps all", Idle)
		Begin()
		if got := runtime.GOMAXPROCS(0); got != int(n) || Now() != got || All() != got {
			t.Errorf("%d processors, said to be %d of %d, where there are %d now", got, Now(), All(), n)
		}
		End()
	}
}

// CPU time spent busy-waiting does not count as load.
func TestPolled(t *testing.T) {
	before, ok := measure()
	if !ok {
		t.Skip("not on this system")
	}
	Polled(time.Hour)
	defer Polled(-time.Hour)
	if used, _ := measure(); used.cpu > before.cpu-time.Hour+time.Minute {
		t.Errorf("used %v, and then %v", before.cpu, used.cpu)
	}
	if Idle() {
		t.Error("idle processors without Follow")
	}
}
