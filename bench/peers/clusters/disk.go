package main

import (
	"context"
	"fmt"

	"kvd/bench/peers/clusters/driver"
)

// diskRequests is the number of GETs and of PUTs at each size. It fills several memtables.
const diskRequests = 100_000

// measureDisk runs the same requests on two data sets: the number of values in the flag -keys,
// which fit in memory, and then the megabytes in the flag -mb, which do not.
func measureDisk(ctx context.Context, t *turn) error {
	return t.withCluster(ctx, layout{nodes: 3, memoryMiB: t.memoryMiB}, func(c *cluster) error {
		for _, keys := range []int{t.keys, t.bulk().Pairs} {
			if err := t.requestsAtSize(c, keys); err != nil {
				return err
			}
		}
		sum, err := c.metric("kvd_engine_write_amplification_ratio", c.nodes...)
		if err == nil {
			t.record("all writes", figure{"write amplification", sum / float64(len(c.nodes))})
		}
		return err
	})
}

// requestsAtSize loads the keys, and reads and overwrites them uniformly at random. The CPU time is
// that of the nodes, and includes the compactions that follow the requests.
func (t *turn) requestsAtSize(c *cluster, keys int) error {
	for _, step := range []struct {
		title string
		driver.Job
	}{
		{"load", driver.Job{Workload: "fillrandom", Callers: min(512, keys)}},
		{"GET R=2", driver.Job{Workload: "readrandom", Callers: t.callers[0], Ops: diskRequests}},
		{"PUT W=2", driver.Job{Workload: "overwrite", Callers: t.callers[0], Ops: diskRequests}},
	} {
		step.Keys = uint64(keys)
		step.ValueBytes = bulkValueBytes
		what := fmt.Sprintf("%s, %d MB", step.title, keys/(1e6/bulkValueBytes))
		t.logf("  %s", what)
		before := c.serverCPU()

		r, err := c.run(step.Job)
		if err != nil {
			return fmt.Errorf("%s: %w", what, err)
		}
		if err := t.awaitIdle(c); err != nil {
			return err
		}

		t.checkResult(what, r)
		cpu := c.serverCPU() - before
		ops := float64(r.Ops())
		t.record(what, append(latencies(r), figure{"kops/s", ops / r.Seconds / 1000},
			figure{"µs of CPU per request", float64(cpu.Microseconds()) / ops})...)
	}

	return nil
}
