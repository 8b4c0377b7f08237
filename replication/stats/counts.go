package stats

// Counts are the counters of a cluster member (core.Core), since it was created.
type Counts struct {
	Malformed       uint64     // messages that could not be decoded
	FromNonMembers  uint64     // messages from non-members
	WrongCluster    uint64     // messages from another cluster
	WrongEpoch      uint64     // messages for another placement
	NotOwned        uint64     // writes for partitions that this node does not own
	StateRollbacks  uint64     // times a peer knew an incarnation that this node had forgotten
	StoreErrors     uint64     // storage operations that failed
	Received        [21]uint64 // messages by kind, except membership messages
	Merged          uint64     // writes from peers that changed the store
	RepairsReceived uint64     // writes received as repairs
	RepairsSent     uint64     // writes sent by read repair
	HintsReceived   uint64     // writes received by hinted handoff
	HintsSent       uint64     // writes sent by hinted handoff
	HintBytesSent   uint64     // keys and objects
	HintsDropped    uint64     // dropped by a replica because of wire.HintsMax
	SyncSent        uint64     // objects sent by anti-entropy
	SyncBytesSent   uint64     // keys and objects
	SyncRounds      uint64     // anti-entropy rounds started
	SyncEqual       uint64     // rounds that found no difference
	Pulled          uint64     // objects received by streaming
	PulledBytes     uint64     // keys and objects
	Collected       uint64     // tombstones purged
	Expired         uint64     // expired values purged
	Overloaded      uint64     // requests rejected because of overload
	LackedSpace     uint64     // linearizable writes refused by a leader for lack of disk space
	Unavailable     uint64     // requests that failed because too few nodes responded
	InDoubt         uint64     // writes that ended with an unknown outcome
	// Looked counts the writes without a causal context that needed a second round, because other
	// replicas had values that the coordinator lacked.
	Looked     uint64
	Hedged     uint64 // times a read asked a further replica because one was slow
	ToFallback uint64 // writes sent to a fallback replica in place of an owner
	Forwarded  uint64 // requests forwarded to another node
	Shared     uint64 // reads that reused the responses of another read
	Siblings   uint64 // reads that returned more than one value

	Settled         uint64 // keys that were read from one replica, on whose stamp a majority agreed
	Unsettled       uint64 // keys of quorum reads that needed their replication mode instead
	SnapshotRetries uint64 // rounds that snapshots repeated, because a key had changed
	TxnRetries      uint64 // further tries of transactions across partitions
	TxnSettles      uint64 // times that a partition has asked for the outcome of an intent
}

// AddCounts adds the counters of n to sum.
func AddCounts(sum, n *Counts) {
	for kind := range n.Received {
		sum.Received[kind] += n.Received[kind]
	}

	sum.Malformed += n.Malformed
	sum.FromNonMembers += n.FromNonMembers
	sum.WrongCluster += n.WrongCluster
	sum.WrongEpoch += n.WrongEpoch
	sum.NotOwned += n.NotOwned
	sum.StateRollbacks += n.StateRollbacks
	sum.StoreErrors += n.StoreErrors
	sum.Merged += n.Merged
	sum.RepairsReceived += n.RepairsReceived
	sum.RepairsSent += n.RepairsSent
	sum.HintsReceived += n.HintsReceived
	sum.HintsSent += n.HintsSent
	sum.HintBytesSent += n.HintBytesSent
	sum.HintsDropped += n.HintsDropped
	sum.SyncSent += n.SyncSent
	sum.SyncBytesSent += n.SyncBytesSent
	sum.SyncRounds += n.SyncRounds
	sum.SyncEqual += n.SyncEqual
	sum.Pulled += n.Pulled
	sum.PulledBytes += n.PulledBytes
	sum.Collected += n.Collected
	sum.Expired += n.Expired
	sum.Overloaded += n.Overloaded
	sum.LackedSpace += n.LackedSpace
	sum.Unavailable += n.Unavailable
	sum.InDoubt += n.InDoubt
	sum.Looked += n.Looked
	sum.Hedged += n.Hedged
	sum.ToFallback += n.ToFallback
	sum.Forwarded += n.Forwarded
	sum.Shared += n.Shared
	sum.Siblings += n.Siblings
	sum.Settled += n.Settled
	sum.Unsettled += n.Unsettled
	sum.SnapshotRetries += n.SnapshotRetries
	sum.TxnRetries += n.TxnRetries
	sum.TxnSettles += n.TxnSettles
}
