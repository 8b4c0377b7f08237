package background

import (
	"context"
	"os"
	"runtime"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"kvd/replication/stats"
)

// indexOf returns the element of a RequestTimes that counts requests of duration d.
func indexOf(d time.Duration) int {
	var counters stats.Counters
	var times stats.RequestTimes
	counters.Record(d, true)
	counters.AddTo(&times)
	return slices.Index(times[:], 1)
}

// steadyRequests returns the source of a node that serves 1,000 fast requests per second.
func steadyRequests() Sources {
	began := time.Now()
	return Sources{Requests: func() (t stats.RequestTimes) {
		t[indexOf(ms)] = uint64(time.Since(began) / ms)
		return t
	}}
}

// Jobs together get the share of their class, in slices. Sleeping stands for work, because time in
// a synctest bubble passes only while all goroutines are blocked.
func TestJobsShareTheirBudgetInSlices(t *testing.T) {
	const step, period = 125 * time.Microsecond, time.Second
	for _, c := range []struct {
		name             string
		isBusy           bool
		minimum, maximum float64
	}{{"idle", false, 2, 2.01}, {"busy", true, 0.95 * reclaimShare, 1.05 * reclaimShare}} {
		synctest.Test(t, func(t *testing.T) {
			s := New(Sources{})
			if c.isBusy {
				s = New(steadyRequests())
			}
			ctx, cancel := context.WithCancel(t.Context())
			defer cancel()
			go s.Run(ctx)
			time.Sleep(period)
			var steps atomic.Int64
			ends := time.Now().Add(period)
			for range 2 {
				s.Submit(Reclaim, func(task *Task) {
					for ; time.Now().Before(ends); task.Yield() {
						if ran := time.Since(task.began); c.isBusy && ran >= slice {
							t.Errorf("a step began %v into its slice", ran)
						}
						time.Sleep(step)
						steps.Add(1)
					}
				})
			}
			time.Sleep(2 * period)
			share := float64(steps.Load()) * float64(step) / float64(period)
			if share < c.minimum || share > c.maximum {
				t.Errorf("%s: share %.3f, want %.3f to %.3f", c.name, share, c.minimum, c.maximum)
			}
		})
	}
}

func TestQueuedJobsShareASlice(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := New(Sources{})
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		const jobs, perSlice = 100, 10
		slices := map[time.Time]int{}
		for range jobs {
			s.Submit(Overdue, func(task *Task) { // this class has one worker
				slices[task.began]++
				time.Sleep(idleSlice / perSlice)
			})
		}
		go s.Run(ctx)
		time.Sleep(time.Second)
		if synctest.Wait(); len(slices) != jobs/perSlice {
			t.Errorf("%d jobs ran in %d slices", jobs, len(slices))
		}
	})
}

// A backlog in one class delays neither other classes nor the shutdown.
func TestBacklogDelaysOnlyItsClass(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := New(steadyRequests())
		ctx, cancel := context.WithCancel(t.Context())
		ended := make(chan struct{})
		go func() { s.Run(ctx); close(ended) }()
		time.Sleep(time.Second)
		for s.Submit(Transfer, func(task *Task) {
			for ctx.Err() == nil {
				time.Sleep(maxCharge)
				task.Yield()
			}
		}) {
		}
		time.Sleep(time.Second)
		began, ran := time.Now(), make(chan time.Time)
		if !s.Submit(Repair, func(*Task) { ran <- time.Now() }) || <-ran != began {
			t.Error("repair waited for transfers")
		}
		cancel()
		if <-ended; time.Since(began) > maxCharge {
			t.Errorf("the shutdown took %v", time.Since(began))
		}
	})
}

// On one processor, input that has arrived is handled after a slice or two. With runtime.Gosched
// instead of the poller, dozens of slices pass first.
func TestInputIsHandledBetweenSlices(t *testing.T) {
	if runtime.GOOS == "windows" {
		t.Skip("pipes cannot be polled")
	}
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(1))
	r, w, err := os.Pipe()
	if err != nil {
		t.Fatal(err)
	}
	defer r.Close()
	defer w.Close()
	var handled atomic.Int32
	go func() {
		for b := make([]byte, 1); ; handled.Add(1) {
			if _, err := r.Read(b); err != nil {
				return
			}
		}
	}()
	p := newPoller()
	defer p.close()
	const inputs = 50
	slices := 0
	for i := range int32(inputs) {
		if _, err := w.Write([]byte{0}); err != nil {
			t.Fatal(err)
		}
		for ; handled.Load() == i; slices++ {
			// A slice must take time. Hundreds of empty ones would pass while the kernel briefly suspends
			// the thread that has taken the input.
			for began := time.Now(); time.Since(began) < slice; {
			}
			p.await()
		}
	}
	if slices > 10*inputs {
		t.Errorf("%d inputs waited for %d slices", inputs, slices)
	}
}

// A starved task gets longer slices, but tasks cannot earn ever longer ones from each other.
func TestSlicesGrowOnlyUnderStarvation(t *testing.T) {
	for _, c := range []struct {
		polled     time.Duration
		guaranteed float64
		want       time.Duration
	}{
		{0, 0, idleSlice}, {ms, 2, slice}, {10 * ms, minShare, 2 * ms}, {10 * ms, 2, 9 * ms},
		{time.Hour, 0, 9 * ms}, {2 * ms, 0.01, slice},
	} {
		if got := sliceAfter(c.polled, c.guaranteed); got != c.want {
			t.Errorf("sliceAfter(%v, %v) = %v, want %v", c.polled, c.guaranteed, got, c.want)
		}
	}
}

// Compaction runs at full speed on an idle node, and falls to the minimum share if it delays requests.
func TestCompactionYieldsToSlowRequests(t *testing.T) {
	for isBusy, want := range map[bool]float64{false: 1, true: minShare} {
		synctest.Test(t, func(t *testing.T) {
			var times stats.RequestTimes
			var recent time.Duration // work since the last sample
			s := New(Sources{Requests: func() stats.RequestTimes {
				latency := ms
				if recent > 20*ms {
					latency = 50 * ms
				}
				if isBusy {
					times[indexOf(latency)] += 500
				}
				recent = 0
				return times
			}})
			defer s.poller.close()
			const step, period = ms / 2, 4 * time.Second
			run := func() (worked time.Duration) {
				for began := time.Now(); time.Since(began) < period; worked += step {
					time.Sleep(step)
					recent += step
					s.YieldCompaction(t.Context(), step)
				}
				return worked
			}
			run()
			if share := float64(run()) / float64(period); share < 0.8*want || share > 1.2*want {
				t.Errorf("with requests: %v; share %.3f, want %.3f", isBusy, share, want)
			}
		})
	}
}
