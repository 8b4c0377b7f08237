package main

import (
	"context"
	"fmt"
	"slices"
	"time"

	"kvd/bench/peers/clusters/driver"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// measureJoin adds a fourth node to three idle ones.
func measureJoin(ctx context.Context, t *turn) error {
	return t.withCluster(ctx, layout{nodes: 3}, func(c *cluster) error {
		if err := t.fill(c, t.bulk()); err != nil {
			return err
		}
		if err := t.awaitIdle(c); err != nil {
			return err
		}
		return t.join(c, fmt.Sprintf("join at rest, %d MB", t.megabytes), 1, t.limit)
	})
}

// measureBusyJoin adds a fourth node to three that serve the steady load.
func measureBusyJoin(ctx context.Context, t *turn) error {
	return t.withCluster(ctx, layout{nodes: 3}, func(c *cluster) error {
		if err := t.loadKeys(c, true); err != nil {
			return err
		}
		if err := t.fill(c, t.bulk()); err != nil {
			return err
		}

		idle, err := t.idleLatency(c)
		if err != nil {
			return err
		}

		what := fmt.Sprintf("join beside %d requests/s, %d MB", t.rate, t.megabytes)
		before, err := c.topologyVersion()
		if err != nil {
			return err
		}

		busy, err := t.beside(c, func() error { return t.join(c, what, 1, t.limit) })
		if err != nil {
			return err
		}

		t.recordSlowdown(what, idle, busy)
		after, err := c.topologyVersion()
		if err != nil {
			return err
		}

		t.record(what, figure{"topologies", after - before},
			figure{"failed requests", float64(busy.Errors())})
		return nil
	})
}

// topologyVersion returns a number that grows by one with each topology. The epoch would not do,
// because some changes keep it and the next one then skips numbers.
func (c *cluster) topologyVersion() (version float64, err error) {
	admin := driver.NewClient(c.config)
	defer admin.Close()
	err = retry(c.ctx, func() error { // the client may ask a node that is still joining
		m, err := admin.Members(c.ctx, nil, false)
		version = float64(m.Version)
		return err
	})
	return version, err
}

// join starts n more nodes and records the rate of the rebalance, from the start of the processes
// until the previous replicas have given up their partitions, or until limit.
func (t *turn) join(c *cluster, what string, n int, limit time.Duration) error {
	admin := driver.NewClient(c.config)
	defer admin.Close()

	began := time.Now()
	cpu := c.cpu()
	old := len(c.nodes)
	for range n {
		if err := c.startNode(c.addNode(), "--join", c.nodes[0].listen); err != nil {
			return err
		}
	}

	done, err := t.poll(c.ctx, 100*time.Millisecond, limit, func() (bool, string, error) {
		m, err := admin.Members(c.ctx, nil, false)
		if err != nil {
			return false, err.Error(), nil // the client may have asked a node that is still joining
		}
		return isBalanced(&m, len(c.nodes)), fmt.Sprintf("%d members; %d partitions are moving",
			len(m.Members), m.Progress.Partitions), nil
	})

	if err != nil {
		return err
	}

	seconds := time.Since(began).Seconds()
	cpu = c.cpu() - cpu
	bytes, err := c.metric("kvd_pulled_bytes_total", c.nodes[old:]...)
	if err != nil {
		return err
	}

	if !done {
		t.warnf("%s: not complete after %v; the figures cover that time", what, limit)
	}

	mb := bytes / 1e6
	t.record(what, figure{"MB/s", mb / seconds}, figure{"MB streamed", mb}, figure{"s", seconds},
		figure{"ms of all CPU time per MB", cpu.Seconds() * 1000 / mb})
	return nil
}

// isBalanced reports whether n members have their shares and no partition is moving. A member has
// its share if it stores at least 90% of the mean number of partitions.
func isBalanced(m *wire.ClusterMembers, n int) bool {
	return len(m.Members) == n && m.Progress.Partitions == 0 &&
		!slices.ContainsFunc(m.Members, func(x wire.MemberState) bool {
			return x.State != "full" || x.Partitions < ring.Partitions*replicas/n*9/10
		})
}
