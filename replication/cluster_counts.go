package replication

import (
	"kvd/replication/internal/member/replica"
	"sync"

	"kvd/replication/internal/member/env"
)

// Counts returns the counters of the core and its replica.
func (c *Cluster) Counts() CoreCounts {
	c.statelessCounts.mu.Lock()
	n := c.statelessCounts.sum
	c.statelessCounts.mu.Unlock()
	for _, s := range c.core.Shards {
		s.Mutex.Lock()
		env.AddCounts(&n, s.Env.Counts)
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
	sum CoreCounts
}

// take adds n to the sum, and resets n.
func (l *lockedCounts) take(n *CoreCounts) {
	l.mu.Lock()
	env.AddCounts(&l.sum, n)
	l.mu.Unlock()
	*n = CoreCounts{}
}
