package replication

import (
	"time"

	"kvd/replication/internal/replica"
	"kvd/replication/ring"
)

// Hints for a node that is to hold a partition no more go to all who are. The hint does not say who
// came in its place, and given to one owner that has the write already, two copies would become
// one.

// heirsPause is the time between two tries when the store fails.
const heirsPause = time.Second

// initHeirs looks after all hints: the life before may have ended between a change and that.
func (c *Core) initHeirs() {
	if c.replica.Hints().Total() == 0 {
		return
	}
	for part := range ring.Partition(ring.Partitions) {
		c.unowed = append(c.unowed, part)
	}
}

// tickHeirs looks after the hints of partitions whose owners have changed.
func (c *Core) tickHeirs() {
	if len(c.unowed) == 0 || c.now.Since < c.nextHeirs {
		return
	}
	c.nextHeirs = never
	w := &Work{Kind: WorkHeirs, For: forHeirs}
	for _, part := range c.unowed {
		w.Entries = append(w.Entries, replica.Entry{Part: part})
	}
	c.unowed = nil
	c.do(w)
}

func (c *Core) heirsNamed(w *Work) {
	c.nextHeirs = 0
	if w.Result.Err != nil {
		c.nextHeirs = c.now.Since + heirsPause
		for _, e := range w.Entries {
			c.unowed = append(c.unowed, e.Part)
		}
	}
}
