package main

import (
	"context"
	"fmt"
)

// measureAfterLoad shows whether a bulk load and an export leave work behind that slows requests.
func measureAfterLoad(ctx context.Context, t *turn) error {
	return t.withCluster(ctx, layout{nodes: 3}, func(c *cluster) error {
		if err := t.loadKeys(c, true); err != nil {
			return err
		}
		idle, err := t.idleLatency(c)
		if err != nil {
			return err
		}
		bulk := t.bulk()
		bulk.PutAll = true
		if err := t.fill(c, bulk); err != nil {
			return err
		}
		if _, err := t.export(c, bulk.Pairs); err != nil {
			return err
		}
		t.logf("  pausing for %v", t.pause)
		if err := sleep(c.ctx, t.pause); err != nil {
			return err
		}
		if err := t.warmUp(c, t.steadyLoad()); err != nil {
			return err
		}
		after, err := c.run(t.steadyLoad())
		if err == nil {
			t.recordSlowdown(fmt.Sprintf("%v after a load of %d MB and an export", t.pause,
				t.megabytes), idle, after)
		}
		return err
	})
}
