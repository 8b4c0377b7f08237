package replication

import "kvd/replication/internal/replica"

// maxSpareWork limits the free list of Work values.
const maxSpareWork = 512

// newWork returns a zero Work from the free list. Allocating it would be nearly half of the garbage
// of a write.
func (c *Core) newWork() *Work {
	last := len(c.spare) - 1
	if last < 0 {
		return new(Work)
	}
	w := c.spare[last]
	c.spare = c.spare[:last]
	return w
}

// reuse returns the Work of a request to the free list, if the core has just handled its final
// event. The caller must not use w afterwards.
func (c *Core) reuse(w *Work) {
	isOver := w.Result.Durable || w.Kind == WorkRead && !w.AwaitsSync()
	switch w.For {
	case forPut, forGet, forPeerWrite, forPeerRead:
		if isOver && len(c.spare) < maxSpareWork {
			*w = Work{} // keep nothing alive
			c.spare = append(c.spare, w)
		}
	}
}

// The values of Work.For. They select the part of the core that receives the result.
const (
	forNothing   replica.Purpose = iota
	forPut                       // local part of a coordinated write
	forGet                       // local part of a coordinated read
	forRepair                    // local part of a read repair
	forPeerWrite                 // a peer's write
	forPeerRead                  // a peer's read
	forHandoff                   // hint replay
	forSync                      // anti-entropy
	forCollect                   // collecting tombstones
	forScan
	forIncarnation
	forVote
	forTopology
	forRetarget
	forRelist
	forBootstrap
	forPull // what one node lacks and another has
	forLeaving
	forFence
	forExpiry
	forBucket
	forCas
	forAcceptorRecovery
	forRecords
	forCopies
)
