package env

import (
	"kvd/replication/internal/replica"
	"kvd/replication/ring"
)

// maxSpareWork limits the free list of Work values.
const maxSpareWork = 512

// NewWork returns a zero Work from the free list. Allocating it would be nearly half of the garbage
// of a write.
func (e *Env) NewWork() *replica.Work {
	last := len(e.spare) - 1
	if last < 0 {
		return new(replica.Work)
	}
	w := e.spare[last]
	e.spare = e.spare[:last]
	return w
}

// Reuse returns the Work of a request to the free list, if the core has just handled its final
// event. The caller must not use w afterwards.
func (e *Env) Reuse(w *replica.Work) {
	isOver := w.Result.Durable || w.Kind == replica.WorkRead && !w.AwaitsSync()
	switch w.For {
	case ForPut, ForGet, ForPeerWrite, ForPeerRead:
		if isOver && len(e.spare) < maxSpareWork {
			*w = replica.Work{} // keep nothing alive
			e.spare = append(e.spare, w)
		}
	}
}

// The values of Work.For. They select the part of the core that receives the result.
const (
	ForNothing   replica.Purpose = iota
	ForPut                       // local part of a coordinated write
	ForGet                       // local part of a coordinated read
	ForRepair                    // local part of a read repair
	ForPeerWrite                 // a peer's write
	ForPeerRead                  // a peer's read
	ForHandoff                   // hint replay
	ForSync                      // anti-entropy
	ForCollect                   // collecting tombstones
	ForScan
	ForIncarnation
	ForVote
	ForTopology
	ForRetarget
	ForRelist
	ForBootstrap
	ForPull // what one node lacks and another has
	ForLeaving
	ForFence
	ForExpiry
	ForBucket
	ForPaxos
	ForAcceptorRecovery
	ForRecords
	ForCopies
	ForExplain
)

// PersistTree persists the Merkle tree of a partition after a stream has ended, and again after any
// page that finishes merging later.
func (e *Env) PersistTree(part ring.Partition) {
	e.Do(&replica.Work{Kind: replica.WorkKeepTree, For: ForPull, Part: part})
}
