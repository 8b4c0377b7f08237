package cluster

import (
	"context"
	"time"

	"kvd/replication/internal/member/env"
)

// tickBy makes tickLoop wake at the given time or earlier.
func (c *Cluster) tickBy(at time.Duration) {
	if c.sleeping.Lower(at) {
		select {
		case c.wake <- struct{}{}:
		default:
		}
	}
}

// tickLoop ticks the core whenever it has a deadline, and logs changes of the members' liveness. A
// step that creates an earlier deadline wakes the loop with tickBy (loop.go).
func (c *Cluster) tickLoop(ctx context.Context) {
	timer := time.NewTimer(0)
	defer timer.Stop()

	warned := false
	isStale := false
	for {
		select {
		case <-timer.C:
		case <-c.wake:
			if left := c.sleeping.Get() - time.Since(c.born); left > 0 {
				timer.Reset(left)
				continue
			}
		case <-ctx.Done():
			return
		}

		// The core cannot see whether this node's cache is full; see cache.go.
		c.core.FullCaches.IsOwnFull.Store(c.node.IsCacheFull())
		c.step(env.Event{Kind: env.EventTick})

		// Schedule the next tick. A concurrent step may need an earlier one, and must not be
		// missed. The wake time is therefore reset to Never first: either NextWake sees the
		// deadline of that step, or the step finds Never and lowers the wake time itself.
		c.sleeping.Set(env.Never)

		// Sleep at least a millisecond, which is the resolution of the core's timeouts.
		c.sleeping.Lower(max(c.core.NextWake(), time.Since(c.born)+time.Millisecond))
		timer.Reset(c.sleeping.Get() - time.Since(c.born))

		c.mu.Lock()
		changes := c.core.Env.Members.Changes()
		// Warn once if messages with another cluster ID have arrived, and a peer rejects this node.
		warn := c.core.Counts.WrongCluster > 0 && c.core.Env.Standings[env.Rejecting] > 0 && !warned
		c.mu.Unlock()

		c.updateRejection()
		isStale = c.logStaleUsers(isStale)
		for _, o := range changes {
			c.logLiveness(o)
		}

		if warn {
			warned = true
			c.options.Logger.Warn("rejecting messages from a node whose --cluster list or " +
				"--buckets differ from this node's")
		}
	}
}
