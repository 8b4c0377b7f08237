package env

import "kvd/replication/ring"

// RecordFetch asks the partition streams for all Paxos records of another owner, on behalf of a
// recovering acceptor.
type RecordFetch struct {
	Peer  ring.NodeID
	Part  ring.Partition
	Epoch uint64 // of the partition
	// Gen is the purge generation of the records. The fetch fails if the peer has a later one.
	Gen uint64
	// LacksQuorum is set if too few acceptors vote. The fetch is then not throttled, and succeeds
	// even if the peer cannot vote.
	LacksQuorum bool
	// IsFirst is set if the acceptor has no records yet.
	IsFirst bool
	// Ended is called once, when no page is being stored any more. gen is at least Gen.
	Ended func(hasAll bool, gen uint64)
}
