package main

import (
	"context"
	"errors"
	"fmt"
	"time"

	"kvd/bench/peers/clusters/driver"
)

// measureExpiry lets values expire on three nodes at one moment, beside the steady load. That is a
// constant rate of reads and writes, whose latency shows the cost of the purge; see steady.go.
func measureExpiry(ctx context.Context, t *turn) error {
	return t.withCluster(ctx, layout{nodes: 3}, func(c *cluster) error {
		if err := t.loadKeys(c, true); err != nil {
			return err
		}

		expires, err := t.chooseExpiry(c)
		if err != nil {
			return err
		}

		err = t.fill(c, driver.Fill{Name: "expiring", Pairs: t.pairs, ValueBytes: 100,
			Expires: expires})
		if err != nil {
			return err
		}

		idle, err := t.idleLatency(c)
		if err != nil {
			return err
		}
		if time.Now().After(expires) {
			return errors.New("the values expired during the set-up; is the machine busy?")
		}

		t.logf("  the values expire in %.0f s", time.Until(expires).Seconds())
		if err := sleep(c.ctx, time.Until(expires)); err != nil {
			return err
		}

		what := fmt.Sprintf("expiry of %d values", t.pairs)
		busy, err := t.beside(c, func() error { return t.awaitPurge(c, what, expires) })
		if err == nil {
			t.recordSlowdown(what, idle, busy)
		}
		return err
	})
}

// chooseExpiry returns a time by which the set-up will be complete, extrapolated from a small fill.
// It is a full minute, because nodes index values by minute and would purge no earlier.
func (t *turn) chooseExpiry(c *cluster) (time.Time, error) {
	const fraction = 25
	probe := driver.Fill{Name: "probe", Pairs: 2000, ValueBytes: 100,
		Expires: time.Now().Add(24 * time.Hour)}

	// Nodes refuse an expiry until they have compared their clocks, and the first write with one
	// raises the cluster's feature level. The extrapolation must not include these delays.
	err := retry(c.ctx, func() error {
		_, err := c.run(driver.Job{Fill: &probe})
		return err
	})
	if err != nil {
		return time.Time{}, err
	}

	began := time.Now()
	probe.Pairs = t.pairs / fraction
	err = t.fill(c, probe)
	// Allow twice the extrapolated time of the fill, and the measurement of the idle latency. A
	// node also purges nothing for clockGrace after its start.
	setUp := max(t.clockGrace, time.Since(began)*fraction*2+t.window+10*time.Second)
	return time.Now().Add(setUp + time.Minute).Truncate(time.Minute), err
}

// awaitPurge records how long the nodes take to purge 99% of the replicas of the values. A node
// does not count a value that repair has already removed, so the count may never reach 100%.
func (t *turn) awaitPurge(c *cluster, what string, expired time.Time) error {
	var purged float64 // per node
	done, err := t.poll(c.ctx, time.Second, t.limit, func() (bool, string, error) {
		sum, err := c.metric("kvd_values_expired_total", c.nodes...)
		purged = sum / float64(len(c.nodes))
		return purged >= 0.99*float64(t.pairs), fmt.Sprintf("%.0f values purged", purged), err
	})
	if err != nil {
		return err
	}
	if !done {
		t.warnf("%s: %.0f purged after %v; the figures cover that time", what, purged, t.limit)
	}
	seconds := time.Since(expired).Seconds()
	t.record(what, figure{"s", seconds}, figure{"thousand values/s", purged / seconds / 1000})
	return nil
}
