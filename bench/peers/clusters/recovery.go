package main

import (
	"context"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"time"
)

const (
	missedWrites     = 30_000
	distantRoundTrip = 60 * time.Millisecond
)

// measureRecovery measures how one of three nodes gets its data back, in an ordinary and in a
// linearizable bucket.
func measureRecovery(ctx context.Context, t *turn) error {
	for _, bucket := range []string{"user", "atomic"} {
		err := t.withCluster(ctx, layout{nodes: 3, roundTrip: distantRoundTrip},
			func(c *cluster) error { return t.deliverHints(c, bucket) })
		if err != nil {
			return err
		}
		err = t.withCluster(ctx, layout{nodes: 3},
			func(c *cluster) error { return t.refill(c, bucket) })
		if err != nil {
			return err
		}
	}
	return nil
}

// deliverHints measures hinted handoff: the first node misses writes while it is down, and receives
// them after its restart.
func (t *turn) deliverHints(c *cluster, bucket string) error {
	c.nodes[0].kill()
	if err := c.importInto(bucket, missedWrites); err != nil {
		return err
	}
	return t.restartFirst(c, fmt.Sprintf("%s: %d hints at %v", bucket, missedWrites,
		distantRoundTrip))
}

// refill measures how the first node gets all data back after a restart with an empty disk.
func (t *turn) refill(c *cluster, bucket string) error {
	if err := c.importInto(bucket, t.pairs); err != nil {
		return err
	}
	if err := t.awaitIdle(c); err != nil {
		return err
	}
	c.nodes[0].kill()
	if err := os.RemoveAll(filepath.Join(c.dir, c.nodes[0].id)); err != nil {
		return err
	}
	return t.restartFirst(c, fmt.Sprintf("%s: empty disk, %d pairs", bucket, t.pairs))
}

func (c *cluster) importInto(bucket string, pairs int) error {
	path := filepath.Join(c.dir, "pairs.jsonl")
	if err := writePairs(path, pairs); err != nil {
		return err
	}
	_, err := c.kvd(io.Discard, "import", path, "--prefix", bucket+"/", "--verify=false")
	return err
}

// restartFirst starts the first node again, and records the cost until the cluster is healthy.
func (t *turn) restartFirst(c *cluster, what string) error {
	const sentBytes = "kvd_peer_sent_bytes_total"
	before, err := c.metric(sentBytes, c.nodes[1:]...)
	if err != nil {
		return err
	}

	p := c.nodes[0].process
	began := time.Now()
	cpu := c.cpu()
	if err := c.launch(p, c.command(p.args[0], p.args[1:]...)); err != nil {
		return err
	}

	done, err := t.poll(c.ctx, 200*time.Millisecond, t.limit, func() (bool, string, error) {
		err := c.checkHealth()
		return err == nil, fmt.Sprint(err), nil
	})
	if err != nil {
		return err
	}

	if !done {
		t.warnf("%s: not complete after %v; the figures cover that time", what, t.limit)
	}

	after, err := c.metric(sentBytes, c.nodes...)
	t.record(what, figure{"s", time.Since(began).Seconds()},
		figure{"CPU s", (c.cpu() - cpu).Seconds()}, figure{"MB sent", (after - before) / 1e6})
	return err
}
