package env

import (
	"sync"

	"kvd/replication/internal/invariants"
	"kvd/replication/internal/member/replica"
	"kvd/replication/version"
)

// spareWork recycles Work values. Allocating them would be nearly half of the garbage of a write.
var spareWork = sync.Pool{New: func() any { return new(replica.Work) }}

// NewWork returns a zero Work. It is safe for concurrent use.
func (*Env) NewWork() *replica.Work { return spareWork.Get().(*replica.Work) }

// Reuse is called after each event of w has been handled. If w belongs to a read or a write and
// that event was its last, Reuse recycles w and its buffers (replica.Scratch). The caller must not
// use w or its Result afterwards. It is safe for concurrent use.
func (*Env) Reuse(w *replica.Work) {
	isOver := w.Result.Durable || (w.Kind == replica.WorkRead && !w.AwaitsSync())
	switch w.For {
	case ForPut, ForGet, ForPeerWrite, ForPeerRead:
		if isOver {
			for _, other := range w.Others {
				recycle(other)
			}
			recycle(w)
		} else if w.For == ForPeerWrite && len(w.Others) == 0 {
			// The write still awaits its sync, but its buffers can be released already.
			// The acknowledgment needs neither key nor object, and the memory is still cached.
			replica.ReleaseScratch(w)
			// The result is dropped too, because no memory is reserved for it.
			w.Result.Object = version.Object{}
			w.Result.Encoded = nil
		}
	case ForPaxos:
		replica.ReusePaxosWork(w)
	}
}

func recycle(w *replica.Work) {
	if invariants.Enabled {
		w.AssertReleased()
	}
	replica.ReleaseScratch(w)
	*w = replica.Work{} // keep nothing alive
	spareWork.Put(w)
}

// The values of Work.For. They select the part of the core that receives the result.
const (
	// ForNothing has no receiver, and the store is not synced for it.
	ForNothing   replica.Purpose = iota
	ForPut                       // local part of a coordinated write
	ForGet                       // local part of a coordinated read
	ForRepair                    // local part of a read repair
	ForPeerWrite                 // a peer's write
	ForPeerRead                  // a peer's read
	ForScan                      // a page of a client's scan
	ForPaxos                     // a leader's request to the local acceptor
	ForExplain                   // the local read of kvd explain
	ForProbe                     // the objects of a collection; see package settled
	ForPeerProbe                 // those that a peer's collection wants
	ForJob                       // the continuation of a replica.Job
)
