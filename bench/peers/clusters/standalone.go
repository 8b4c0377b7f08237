package main

import (
	"context"
	"fmt"

	"kvd/bench/peers/clusters/driver"
)

// measureStandalone measures GET and PUT on one node that is not in a cluster, or on one Redis
// server if the subject is a peer.
func measureStandalone(ctx context.Context, t *turn) error {
	if t.build == nil {
		return withStandaloneRedis(ctx, t.keys, t.readThenWrite)
	}
	return t.withCluster(ctx, layout{standalone: true, basic: true}, func(c *cluster) error {
		if err := t.loadKeys(c, false); err != nil {
			return err
		}
		return t.readThenWrite(c)
	})
}

// readThenWrite measures the reads first, so that none of them finds its key in a memtable.
func (t *turn) readThenWrite(s store) error {
	for _, request := range []struct{ title, workload string }{
		{"GET, cached", "readrandom"},
		{"PUT, durable", "overwrite"},
	} {
		for _, callers := range t.callers {
			what := fmt.Sprintf("%s, callers: %d", request.title, callers)
			job := driver.Job{Workload: request.workload, Keys: uint64(t.keys), Callers: callers}
			if err := t.closedLoop(s, what, job); err != nil {
				return fmt.Errorf("%s: %w", what, err)
			}
		}
	}
	return nil
}
