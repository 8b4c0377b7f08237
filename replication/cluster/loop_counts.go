package cluster

import (
	"sync"

	"kvd/replication/internal/member/replica"
	"kvd/replication/stats"
)

// Counts returns the counters of the core and its replica.
func (c *Cluster) Counts() stats.Counts {
	c.loop.statelessCounts.mu.Lock()
	n := c.loop.statelessCounts.sum
	c.loop.statelessCounts.mu.Unlock()
	for _, s := range c.core.Shards {
		s.Mutex.Lock()
		stats.AddCounts(&n, s.Env.Counts)
		s.Mutex.Unlock()
	}
	for _, kind := range replica.HintKinds {
		n.HintsDropped += kind.Counts(c.replica).Dropped()
	}
	return n
}

// lockedCounts sums the counters of the stateless shards. Each stepBatch has such a shard of its
// own (see package core), and may be discarded at any time, so their counts are moved here.
type lockedCounts struct {
	mu  sync.Mutex
	sum stats.Counts
}

// take adds n to the sum, and resets n.
func (l *lockedCounts) take(n *stats.Counts) {
	l.mu.Lock()
	stats.AddCounts(&l.sum, n)
	l.mu.Unlock()
	*n = stats.Counts{}
}
