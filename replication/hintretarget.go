package replication

import (
	"time"

	"kvd/replication/internal/replica"
	"kvd/replication/ring"
)

// When a hint's target no longer owns the partition, the hint is retargeted to all current owners.
// A hint does not record which node replaced its target, and delivering it only to an owner that
// already has the write would lose a replica.

// retargetRetry is the delay after a storage error.
const retargetRetry = time.Second

// initRetarget schedules all partitions, because the node may have stopped between a topology
// change and the retargeting of its hints.
func (c *Core) initRetarget() {
	if c.replica.Hints().Total() == 0 {
		return
	}
	for part := range ring.Partition(ring.Partitions) {
		c.toRetarget = append(c.toRetarget, part)
	}
}

// tickRetarget retargets the hints of partitions whose owners have changed.
func (c *Core) tickRetarget() {
	if len(c.toRetarget) == 0 || c.now.Since < c.nextRetarget {
		return
	}
	c.nextRetarget = never
	w := &Work{Kind: WorkHeirs, For: forRetarget}
	for _, part := range c.toRetarget {
		w.Entries = append(w.Entries, replica.Entry{Part: part})
	}
	c.toRetarget = nil
	c.do(w)
}

func (c *Core) hintsRetargeted(w *Work) {
	c.nextRetarget = 0
	if w.Result.Err != nil {
		c.nextRetarget = c.now.Since + retargetRetry
		for _, e := range w.Entries {
			c.toRetarget = append(c.toRetarget, e.Part)
		}
	}
}
