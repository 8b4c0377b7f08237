package env

// Counts are the counters of a Core.
type Counts struct {
	Malformed       uint64     // messages that could not be decoded
	Strangers       uint64     // messages from non-members
	WrongCluster    uint64     // messages from another cluster
	WrongEpoch      uint64     // messages for another placement
	NotOwned        uint64     // writes for partitions that this node does not own
	LivesForgotten  uint64     // times a peer knew a later incarnation of this node
	StoreErrors     uint64     // storage operations that failed
	Received        [21]uint64 // messages by kind, except membership messages
	Merged          uint64     // writes from peers that changed the store
	RepairsReceived uint64
	RepairsSent     uint64 // read repair
	HintsReceived   uint64
	HintsSent       uint64
	HintBytesSent   uint64 // keys and objects
	HintsDropped    uint64 // dropped by a replica because of HintsMax
	SyncSent        uint64 // objects sent by anti-entropy
	SyncBytesSent   uint64 // keys and objects
	SyncRounds      uint64 // anti-entropy rounds started
	SyncEqual       uint64 // rounds that found no difference
	Pulled          uint64 // objects received by streaming
	PulledBytes     uint64 // keys and objects
	Collected       uint64 // tombstones purged
	Expired         uint64 // expired values purged
	Overloaded      uint64 // requests rejected because of overload
	Unavailable     uint64
	InDoubt         uint64
	Looked          uint64 // writes that first read the key from other replicas
	Hedged          uint64
	StoodIn         uint64 // writes accepted as a fallback replica
	Forwarded       uint64
	Shared          uint64 // reads that reused the responses of another read
	Siblings        uint64 // reads that returned more than one value
}
