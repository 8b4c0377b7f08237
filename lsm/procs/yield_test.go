package procs

import (
	"runtime"
	"sync"
	"sync/atomic"
	"testing"
	"time"
)

// TestYielder counts the steps that an already starved Yielder runs after one yield before it yields again. Most steps
// take 100 us.
func TestYielder(t *testing.T) {
	const step = 100 * time.Microsecond
	for _, c := range []struct {
		took, theirs, step time.Duration
		want               int
	}{
		{step, 0, step, 0},
		{longYield - 1, 0, step, 0},
		{longYield, 0, step, 20},
		{8 * time.Millisecond, 0, step, 80},
		{20 * time.Millisecond, 19 * time.Millisecond, step, 0}, // two other Yielders ran their slices
		{20 * time.Millisecond, 12 * time.Millisecond, step, 80},
		{time.Second, 0, 900 * time.Microsecond, 12},
		{time.Second, 0, step, 100},                 // capped at maxSlice
		{time.Second, 0, 20 * time.Millisecond, 10}, // slow steps are capped at maxStep
	} {
		var y Yielder
		now := time.Unix(1, 0)
		for range 2 { // the rest of one slice does not extend the next
			if !y.due(now) {
				t.Fatalf("%+v: not due", c)
			}
			y.starved = maxStarved
			began := now
			now = now.Add(c.took)
			y.resume(began, now, c.theirs)
			got, before := 0, sliceWork.Load()
			for now = now.Add(c.step); y.slice > 0; now = now.Add(c.step) {
				if y.due(now) {
					t.Fatalf("%+v: due in its turn", c)
				}
				got++
			}
			if got != c.want {
				t.Errorf("%+v: %d steps", c, got)
			}
			worked := time.Duration(sliceWork.Load() - before)
			if worked != time.Duration(got)*min(c.step, maxStep) {
				t.Errorf("%+v: others are told of %v", c, worked)
			}
		}
	}
}

// A Yielder earns slices only if it waits for more than a quarter of the time.
func TestYielderToleratesShortWaits(t *testing.T) {
	const us, ms = time.Microsecond, time.Millisecond
	for _, c := range []struct {
		name       string
		took, work time.Duration // duration of each yield, and of the work before it
		want       string        // which of ten yields earn a slice
	}{
		{"busy goroutines on all processors", 10 * ms, 50 * us, "..TTTTTTTT"},
		{"many of them", 80 * ms, 50 * us, "..TTTTTTTT"},
		{"on many processors", 3 * ms, 50 * us, "........TT"},
		{"with a turn after each", 10 * ms, 10 * ms, "...TTTTTTT"},
		{"a third of the time", 10 * ms, 20 * ms, ".....TTTTT"},
		{"a quarter", 10 * ms, 30 * ms, ".........."},
		{"others who yield", longYield - 1, 100 * us, ".........."},
	} {
		var y Yielder
		now := time.Unix(1, 0)
		yield := func(work, took time.Duration) string {
			y.slice = 0
			for ; work > 0; work -= maxStep {
				now = now.Add(min(work, maxStep))
				y.due(now)
			}
			began := now
			now = began.Add(took)
			y.resume(began, now, 0)
			return map[bool]string{true: "T", false: "."}[y.slice > 0]
		}
		got := ""
		for range 10 {
			got += yield(c.work, c.took)
		}
		if got != c.want {
			t.Errorf("%s: %s, want %s", c.name, got, c.want)
		}
		for range 1000 {
			yield(c.work, c.took)
		}
		// 120 ms of work clears the starvation, and a single pause of the machine earns no slice.
		if got := yield(120*ms, time.Second); got != "." {
			t.Errorf("%s: a pause of the machine earned a turn", c.name)
		}
		if got := yield(50*us, 10*ms) + yield(50*us, 10*ms); got != ".T" {
			t.Errorf("%s: after a pause of the machine and work: %s", c.name, got)
		}
	}
}

// A long yield earns no slice if the time went to another Yielder's slice, and earns one otherwise.
func TestYieldersDoNotEarnSlicesFromEachOther(t *testing.T) {
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(1))
	for _, worked := range []time.Duration{0, time.Hour} {
		for tries := 1; ; tries++ {
			var done sync.WaitGroup
			var ran, ended atomic.Bool
			done.Go(func() {
				ran.Store(true)
				sliceWork.Add(int64(worked))
				for began := time.Now(); time.Since(began) < 8*time.Millisecond; {
				}
				ended.Store(true)
			})
			y := Yielder{starved: maxStarved}
			var took time.Duration
			for !ran.Load() { // the scheduler sometimes resumes this goroutine first
				began := time.Now()
				y.Yield()
				took = y.lastCheck.Sub(began)
			}
			// On a busy machine the other goroutine may run by preemption, outside of any Yield.
			whole := ended.Load() && took >= 8*time.Millisecond
			done.Wait()
			if !whole && tries < 1000 {
				continue // the other goroutine was preempted, so this yield covered only part of it
			}
			if earned := y.slice > 0; earned != (worked == 0) {
				t.Errorf("beside a turn of %v: %v", worked, y.slice)
			}
			break
		}
	}
}
