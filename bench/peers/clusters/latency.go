package main

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"kvd/bench/peers/clusters/driver"
)

// conditions are the values of -conditions. Each function returns a title and the cluster.
var conditions = map[string]func(*settings) (string, layout){
	"plain": func(*settings) (string, layout) { return "plain", layout{nodes: 3} },
	"distant": func(s *settings) (string, layout) {
		return fmt.Sprintf("%v between nodes", s.roundTrip),
			layout{nodes: 3, roundTrip: s.roundTrip}
	},
	"slow-disk": func(s *settings) (string, layout) {
		return fmt.Sprintf("one disk %v slower", s.syncDelay),
			layout{nodes: 3, syncDelay: s.syncDelay}
	},
}

// measureLatency runs open loops at shares of the first build's peak throughput.
func measureLatency(ctx context.Context, t *turn) error {
	for _, name := range t.conditions {
		title, l := conditions[name](&t.settings)
		err := t.withCluster(ctx, l, func(c *cluster) error {
			if err := t.openLoops(c, title); err != nil || l.syncDelay == 0 {
				return err
			}
			// A seccomp filter simulates the slow disk (see slowdisk.go). The result is valid only
			// if that filter has caught the syncs of the WAL.
			synced, err := c.metric(walSyncs, c.nodes[0])
			if err == nil && float64(c.delayedSyncs.Load()) < synced/2 {
				err = errors.New("the node syncs its WAL with calls that the filter does not delay")
			}
			return err
		})

		if err != nil {
			return fmt.Errorf("%s: %w", title, err)
		}
	}

	return nil
}

// openLoopCallers bounds the requests in flight. A request that is due while all callers are busy
// waits, and its latency includes that time.
const openLoopCallers = 2048

// openLoops measures the peak throughput in a closed loop, and then the latency at each percentage
// in -loads. All builds get the same rates, which derive from the first peak that was measured.
func (t *turn) openLoops(c *cluster, title string) error {
	if err := t.loadKeys(c, false); err != nil {
		return err
	}

	job := driver.Job{Workload: "mixed", Keys: uint64(t.keys), Callers: slices.Max(t.callers),
		Duration: t.window}
	if err := t.warmUp(c, job); err != nil {
		return err
	}

	// Every build measures its peak, so that all have served the same workloads before.
	r, err := c.run(job)
	if err != nil {
		return err
	}

	what := fmt.Sprintf("%s, peak with %d callers", title, job.Callers)
	t.checkResult(what, r)
	peak := float64(r.Ops()) / r.Seconds
	t.record(what, figure{"kops/s", peak / 1000})
	if _, ok := t.peaks[title]; !ok {
		t.peaks[title] = peak
	}

	for _, percent := range t.loads {
		job.Callers = openLoopCallers
		job.Rate = t.peaks[title] * float64(percent) / 100
		if err := t.awaitIdle(c); err != nil {
			return err
		}
		if err := t.warmUp(c, job); err != nil {
			return err
		}

		r, err := c.run(job)
		if err != nil {
			return err
		}

		what := fmt.Sprintf("%s, %d%% (%.0f/s)", title, percent, job.Rate)
		t.checkResult(what, r)
		t.record(what, append(latencies(r),
			figure{"ms p99 scheduling delay of the client", r.ClientLag / 1000})...)
	}

	return nil
}
