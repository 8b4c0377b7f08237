package main

import (
	"cmp"
	"context"
	"fmt"
	"time"

	"kvd/bench"
	"kvd/bench/peers/clusters/driver"
)

// steadyLoad is the foreground load beside background work: an open loop of equally many GETs and
// PUTs, whose reads are verified.
func (t *turn) steadyLoad() driver.Job {
	return driver.Job{Workload: "mixed", Keys: uint64(t.keys), Callers: min(256, t.keys),
		Rate: float64(t.rate), Duration: t.window, Verify: true}
}

// beside runs the steady load for as long as work runs.
func (t *turn) beside(c *cluster, work func() error) (*bench.Result, error) {
	job := t.steadyLoad()
	job.Duration = 24 * time.Hour
	if err := c.jobs.Encode(job); err != nil {
		return nil, err
	}
	workErr := work()
	if err := c.jobs.Encode(driver.Job{}); err != nil {
		return nil, err
	}
	r, err := c.awaitReply()
	return r, cmp.Or(workErr, err)
}

// idleLatency measures the steady load once the nodes have no background work.
func (t *turn) idleLatency(c *cluster) (*bench.Result, error) {
	if err := t.awaitIdle(c); err != nil {
		return nil, err
	}
	if err := t.warmUp(c, t.steadyLoad()); err != nil {
		return nil, err
	}
	return c.run(t.steadyLoad())
}

// awaitIdle waits until the store uses less than a tenth of a core.
func (t *turn) awaitIdle(c *cluster) error {
	const interval, limit = 300 * time.Millisecond, time.Minute
	for began := time.Now(); time.Since(began) < limit; {
		before := c.cpu()
		if err := sleep(c.ctx, interval); err != nil || c.cpu()-before < interval/10 {
			return err
		}
	}
	t.warnf("the nodes were still busy after %v without requests", limit)
	return nil
}

// recordSlowdown records the latency of the steady load without and with background work.
func (t *turn) recordSlowdown(what string, idle, busy *bench.Result) {
	t.checkResult(what+", idle", idle)
	t.checkResult(what, busy)
	var figures []figure
	factor := 0.0
	share := 0.0
	for _, kind := range []bench.Kind{bench.Read, bench.Update} {
		before, during := p99(idle, kind), p99(busy, kind)
		figures = append(figures, figure{"ms idle p99 of " + kind.String(), before},
			figure{"ms p99 of " + kind.String(), during})
		factor = max(factor, during/before)
		share = max(share, during/allowance(before))
	}
	t.record(what, append(figures, figure{"p99 / idle p99", factor},
		figure{"p99 / allowed p99", share}, worstSecond(busy))...)
}

// allowance returns the p99 in milliseconds that background work may cause (docs/operations.md).
func allowance(idle float64) float64 { return max(2*idle, idle+5) }

// p99 is in milliseconds. It is 0 if the run was too short to have a request of that kind.
func p99(r *bench.Result, kind bench.Kind) float64 {
	if o := r.Operation(kind); o != nil {
		return o.P99Micros / 1000
	}
	return 0
}

func worstSecond(r *bench.Result) figure {
	f := figure{unit: "ms p99 in the worst second"}
	for _, interval := range r.Series {
		f.value = max(f.value, interval.P99Micros/1000)
	}
	return f
}

// bulkValueBytes is the size of the values that make up -mb.
const bulkValueBytes = 1000

func (t *turn) bulk() driver.Fill {
	return driver.Fill{Name: "bulk", Pairs: t.megabytes * (1e6 / bulkValueBytes),
		ValueBytes: bulkValueBytes}
}

func (t *turn) fill(c *cluster, f driver.Fill) error {
	t.logf("  writing %d values of %d bytes", f.Pairs, f.ValueBytes)
	_, err := c.run(driver.Job{Fill: &f})
	if err != nil {
		err = fmt.Errorf("writing the values: %w", err)
	}
	return err
}

// poll calls check at an interval until it reports that the work is done, and logs the progress
// that check describes. It returns false if limit, unless that is 0, has passed first.
func (t *turn) poll(ctx context.Context, interval, limit time.Duration,
	check func() (done bool, progress string, err error)) (bool, error) {
	for began, logged := time.Now(), time.Now(); limit == 0 || time.Since(began) < limit; {
		if err := sleep(ctx, interval); err != nil {
			return false, err
		}
		done, progress, err := check()
		if done || err != nil {
			return done, err
		}
		if time.Since(logged) > 5*time.Second {
			t.logf("  %s", progress)
			logged = time.Now()
		}
	}
	return false, nil
}
