package cluster

import (
	"context"
	"time"
)

// corruptionPoll is the interval between checks for corruption.
const corruptionPoll = 10 * time.Second

// watchCorruption periodically records whether the database has corruption, so that the next start
// distrusts the stored Merkle trees even after a crash.
func (c *Cluster) watchCorruption(ctx context.Context) {
	ticker := time.NewTicker(corruptionPoll)
	defer ticker.Stop()
	for {
		select {
		case <-ticker.C:
			c.recordTreeValidity()
		case <-ctx.Done():
			return
		}
	}
}

// recordTreeValidity lets the next start use the persisted Merkle trees, unless the database has
// corruption.
func (c *Cluster) recordTreeValidity() {
	if err := c.replica.SetTreesTrusted(c.node.DB().Metrics().Damaged == 0); err != nil {
		c.options.Logger.Warn("cannot record whether the stored Merkle trees are valid for the "+
			"next start", "error", err)
	}
}
