package main

import (
	"context"
	"fmt"
)

// measureCompaction measures the steady load beside the compactions that a bulk load leaves: once
// directly after such a load, and once after another load and an export.
func measureCompaction(ctx context.Context, t *turn) error {
	if err := t.afterBulkLoad(ctx, false); err != nil {
		return err
	}
	return t.afterBulkLoad(ctx, true)
}

func (t *turn) afterBulkLoad(ctx context.Context, exports bool) error {
	return t.withCluster(ctx, layout{nodes: 3}, func(c *cluster) error {
		if err := t.loadKeys(c, true); err != nil {
			return err
		}
		idle, err := t.idleLatency(c)
		if err != nil {
			return err
		}
		if err := t.fill(c, t.bulk()); err != nil {
			return err
		}
		what := fmt.Sprintf("after a load of %d MB", t.megabytes)
		if exports {
			what += " and an export"
			if _, err := t.export(c, t.bulk().Pairs); err != nil {
				return err
			}
		}
		busy, err := c.run(t.steadyLoad())
		if err == nil {
			t.recordSlowdown(what, idle, busy)
		}
		return err
	})
}
