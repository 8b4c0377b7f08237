package replication

import (
	"time"

	"kvd/replication/internal/replica"
	"kvd/replication/ring"
)

// Hints for a node that is to hold a partition no more go to all who are. The hint does not say who
// came in its place, and given to one owner that has the write already, two copies would become
// one.

// retargetRetry is the time between two tries when the store fails.
const retargetRetry = time.Second

// initRetarget looks after all hints: the life before may have ended between a change and that.
func (c *Core) initRetarget() {
	if c.replica.Hints().Total() == 0 {
		return
	}
	for part := range ring.Partition(ring.Partitions) {
		c.toRetarget = append(c.toRetarget, part)
	}
}

// tickRetarget looks after the hints of partitions whose owners have changed.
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
