package env

import "kvd/replication/ring"

// RecordFetch is a request to stream all Paxos records of a partition from another owner. A Paxos
// acceptor that is new or has lost its state needs these records before it may vote. Package linear
// makes the request, and package repair executes it.
type RecordFetch struct {
	Peer  ring.NodeID
	Part  ring.Partition
	Epoch uint64 // of the partition
	// Gen is the purge generation of the records, which increases whenever tombstones are purged;
	// see cas.AcceptorState. The fetch fails if the peer has a later one.
	Gen uint64
	// LacksQuorum is set if too few acceptors vote. The fetch is then not throttled, and succeeds
	// even if the peer cannot vote.
	LacksQuorum bool
	// IsFirst is set if the acceptor has no records yet.
	IsFirst bool
	// Ended is called once, when no page is being stored any more. gen is at least Gen.
	Ended func(hasAll bool, gen uint64)
}
