package main

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"

	"kvd/bench"
	"kvd/bench/peers/clusters/driver"
)

// requestTypes are the values of -requests.
var requestTypes = map[string]struct {
	title, workload string
	readOne         bool
}{
	"put":    {"PUT W=2", "overwrite", false},
	"cas":    {"conditional PUT", "cas", false},
	"get":    {"GET R=2", "readrandom", false},
	"get1":   {"GET R=1", "readrandom", true},
	"ycsb-a": {"YCSB A", "ycsb-a", false},
	"ycsb-b": {"YCSB B", "ycsb-b", false},
	"ycsb-f": {"YCSB F", "ycsb-f", false},
}

// store is a running system that serves requests.
type store interface {
	run(driver.Job) (*bench.Result, error)
	cpu() time.Duration
	serverCPU() time.Duration
}

// peerNodes is the cluster size whose rows show the peers.
const peerNodes = 3

// measureRequests runs a closed loop for each type of request, size of cluster and number of
// callers. A peer has one size, and skips conditional writes if it does not support them.
func measureRequests(ctx context.Context, t *turn) error {
	if t.build == nil {
		return t.withPeer(ctx, func(p *peer) error {
			requests := slices.Clone(t.requests)
			if _, ok := p.target.(bench.Changer); !ok {
				requests = slices.DeleteFunc(requests, func(r string) bool { return r == "cas" })
			}
			return t.closedLoops(p, peerNodes, requests)
		})
	}

	for _, n := range t.nodes {
		err := t.withCluster(ctx, layout{nodes: n}, func(c *cluster) error {
			return t.closedLoops(c, n, t.requests)
		})
		if err != nil {
			return err
		}
	}
	return nil
}

// loadKeys writes the keys that requests use.
func (t *turn) loadKeys(s store, verify bool) error {
	return runWithoutErrors(s, driver.Job{Workload: "fillrandom", Keys: uint64(t.keys),
		Callers: min(256, t.keys), Verify: verify})
}

func runWithoutErrors(s store, job driver.Job) error {
	r, err := s.run(job)
	if err == nil && r.Errors() > 0 {
		err = fmt.Errorf("%d requests failed during the set-up: %s", r.Errors(), r.FirstError)
	}
	return err
}

// conditionalKeys limits the keys of conditional writes, so that a short warm-up creates nearly all
// of them and the measurement updates existing keys.
const conditionalKeys = 8192

func (t *turn) closedLoops(s store, nodes int, requests []string) error {
	if err := t.loadKeys(s, false); err != nil {
		return err
	}

	for _, name := range requests {
		request := requestTypes[name]
		job := driver.Job{Workload: request.workload, ReadOne: request.readOne,
			Keys: uint64(t.keys)}
		if name == "cas" {
			job.Keys = min(job.Keys, conditionalKeys)
			create := job
			create.Callers = 256
			create.Ops = 3 * job.Keys
			if err := runWithoutErrors(s, create); err != nil {
				return err
			}
		}

		for _, job.Callers = range t.callers {
			what := fmt.Sprintf("%s, nodes: %d, callers: %d", request.title, nodes, job.Callers)
			if err := t.closedLoop(s, what, job); err != nil {
				return fmt.Errorf("%s: %w", what, err)
			}
		}
	}

	return nil
}

// warmUp runs the job briefly, so that connections and caches adapt to it.
func (t *turn) warmUp(s store, job driver.Job) error {
	job.Duration = min(t.window/4, 500*time.Millisecond)
	_, err := s.run(job)
	return err
}

// closedLoop warms up, measures one job in bursts (see bursts.go), and records the figures under
// the title what.
func (t *turn) closedLoop(s store, what string, job driver.Job) error {
	if err := t.warmUp(s, job); err != nil {
		return err
	}

	before, err := readCounters(s)
	if err != nil {
		return err
	}

	writes := 0.0
	ops, err := t.runBursts(what, s.serverCPU, func(d time.Duration) (float64, []figure, error) {
		job.Duration = d
		job.Seed++ // or every burst would use the same few keys
		r, figures, err := measureJob(s, job)
		if err != nil {
			return 0, nil, err
		}
		t.checkResult(what, r)
		writes += quorumWrites(r)
		return float64(r.Ops()), figures, nil
	})

	after, afterErr := readCounters(s)
	if err = cmp.Or(err, afterErr); err != nil {
		return err
	}

	if after.syncs > before.syncs && job.Workload != "readrandom" {
		t.record(what, figure{"syncs per request", (after.syncs - before.syncs) / ops})
	}

	// Only a node that is not a replica of the key can be a fallback.
	if c, ok := s.(*cluster); ok && writes > 0 && len(c.nodes) > replicas {
		t.record(what, figure{"% of writes hedged", 100 * (after.hedges - before.hedges) / writes})
	}
	return nil
}

// measureJob runs a job, and returns the figures that need no request for a node's metrics.
func measureJob(s store, job driver.Job) (*bench.Result, []figure, error) {
	before, beforeErr := udpSends()
	cpu := s.cpu()
	r, err := s.run(job)
	cpu = s.cpu() - cpu

	after, afterErr := udpSends()
	if err = cmp.Or(err, beforeErr, afterErr); err != nil {
		return nil, nil, err
	}

	ops := float64(r.Ops())
	figures := append([]figure{{"kops/s", ops / r.Seconds / 1000}}, latencies(r)...)
	if _, ok := s.(*standaloneRedis); !ok { // the time of redis-benchmark is not measured
		figures = append(figures, figure{"µs of CPU per request", microsEach(cpu, ops)})
	}
	if _, ok := s.(*cluster); ok {
		figures = append(figures, figure{"sends per request", (after - before) / ops})
	}
	return r, figures, nil
}
