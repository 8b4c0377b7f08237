package steady

import (
	"runtime"
	"testing"
	"testing/synctest"
	"time"

	"kvd/cmd/kvprove/costs"
	"kvd/cmd/kvprove/testform"
)

// The database stands for one of 5 GiB. In simulated time, a compaction ends before the next batch, also in a short
// run; package lsm tests runs that are too short for that.
func TestCostTable(t *testing.T) {
	testform.Slow(t)
	testform.SkipRace(t, "the counts need no detector")
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(1)) // the number of compaction workers follows it
	for _, workload := range Workloads {
		unbroken := 0.0
		for _, rhythm := range []struct {
			name    string
			pause   time.Duration
			reopens bool
		}{
			{"unbroken", 20 * time.Millisecond, false},
			{"a batch each second", time.Second, false},
			{"a batch each minute", time.Minute, false},
			{"short runs", 20 * time.Millisecond, true},
		} {
			r := measure(t, Run{Workload: workload, Scale: 512, DataBytes: 10 << 20, Share: 0.75, Pause: rhythm.pause,
				Rest: 6 * time.Minute}, rhythm.reopens)
			costs.Check(t, "engine, "+workload+", "+rhythm.name, costs.Counts{"written": r.Written,
				"peak-space": r.PeakSpace, "resting-space": r.RestingSpace,
				"blocks/get": r.BlocksPerGet, "blocks/seek": r.BlocksPerSeek})
			if unbroken == 0 {
				unbroken = r.Written
			} else if !rhythm.reopens && r.Written > 1.3*unbroken {
				t.Errorf("%s: %s writes %.2f times as much as no pause", workload, rhythm.name, r.Written/unbroken)
			}
		}
	}
}

func measure(t *testing.T, run Run, reopens bool) (r Result) {
	synctest.Test(t, func(t *testing.T) {
		engine, err := OpenKVD(run.Scale)
		if err != nil {
			t.Fatal(err)
		}
		defer engine.Close()
		if reopens {
			run.Reopen = engine.reopen
		}
		if r, err = run.Measure(engine); err != nil {
			t.Fatal(err)
		}
	})
	return r
}
