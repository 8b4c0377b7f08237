package env

import (
	"time"

	"kvd/replication/internal/member/replica"
	"kvd/replication/ring"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// Mode is a replication protocol for the keys of some buckets. Each shard has its own instance, and
// that of a data shard serves the requests for its partitions. The dispatcher calls its methods
// within a step, one at a time. A Mode acts only through its Env, and must not block, read a clock
// or use randomness other than Config.Rand.
type Mode interface {
	// Routes is called once, and returns the inputs that the mode handles.
	Routes() Routes
	// Start begins a request, and takes ownership of raw, the encoding of op. The mode must call
	// Env.Respond or Env.Reject exactly once, by the deadline.
	Start(from Origin, op wire.Op, raw []byte, deadline time.Duration)
	// OwnersChanged is called for each partition of the shard whose epoch differs between before
	// and Env.Place.
	OwnersChanged(part ring.Partition, before *ring.Placement)
	// RulesChanged is called after the bucket rules have changed.
	RulesChanged()
	// Tick is called in the first step, in a step with a new View, and at the time that it has last
	// returned, which may be Never. Operations use Env.WakeAt instead.
	Tick() (next time.Duration)
}

// ModeSpec declares a replication mode. The dispatcher rejects the requests that the mode does not
// support.
type ModeSpec struct {
	// Name describes the mode's buckets in errors.
	Name string
	// Serves reports whether the mode serves a key, whose bucket has the policy p. It must be safe
	// for concurrent use. Only the quorum mode has none.
	Serves func(key []byte, p version.Policy) bool
	// New creates the instance of one shard.
	New func(e *Env, g Guards) Mode

	// HasInlineReads lets an owner serve a read at level ONE from its replica, without the mode.
	HasInlineReads bool
	// HasSettledReads lets a quorum read return the object on which a majority of the owners agree,
	// without the mode; see package settled.
	HasSettledReads bool
	// HasBatches means that the mode accepts a batch of its own keys.
	HasBatches bool
	// HasTransactions means that the mode accepts conditional writes, transactions, and commands
	// for a partition leader. It must check that it serves all keys of a transaction.
	HasTransactions bool
}

// Guards connect a mode to the subsystems that restrict its requests.
type Guards struct {
	Gate    Gate // must be consulted before a write begins
	CatchUp CatchUp
	Backoff Backoff
	// CompleteCommit handles a MsgCompleteCommit, which a node cannot send to itself.
	CompleteCommit func(from ring.NodeID, m *Message)
	// Serve passes a request that this node makes to the shard of its partition.
	Serve func(from Origin, raw []byte, deadline time.Duration)
}

// CatchUp knows whether this node has all the data of a partition. See repair.CatchUp.
type CatchUp interface {
	// ReadsCount is false if a local read may miss acknowledged writes. A mode must then not rely
	// on it.
	ReadsCount(part ring.Partition) bool
	// SloppyReadsCount is ReadsCount for a sloppy quorum, which does not wait for an owner that is
	// down.
	SloppyReadsCount(part ring.Partition) bool
	// FollowsDiskLoss reports whether this node catches up because it has lost a disk, and not as a
	// member of a new cluster.
	FollowsDiskLoss() bool
}

// Backoff limits repair traffic by the responses to all writes. See repair.Backoff.
type Backoff interface {
	NoteWriteAck(id ring.NodeID, m *Message)
}

// Gate delays a write until the cluster supports its features. See topology.Gate.
type Gate interface {
	// MayBegin reports whether the write may begin now. If not, the Gate has rejected the write or
	// will pass it to Mode.Start again.
	MayBegin(from Origin, op wire.Op, raw []byte, deadline time.Duration) bool
}

// Routes lists the inputs of a subsystem. Each message kind and each purpose has one handler.
type Routes struct {
	Messages MessageHandlers
	Work     WorkHandlers
}

// MessageHandlers maps message kinds to their handlers. The message has passed the checks of its
// cluster, sender and epoch. It and its slices are valid only during the call.
type MessageHandlers map[Kind]func(from ring.NodeID, m *Message)

// WorkHandlers maps values of Work.For to the handlers of the results. A Work that needs a sync is
// passed twice: when it is visible, and when it is durable.
type WorkHandlers map[replica.Purpose]func(w *replica.Work)

// A new mode numbers its message kinds and work purposes from these values, without declaring them
// in this package. No two modes may share a number, and a released message kind must never change.
// Its messages consist of Key and Body. They are delivered only if both nodes have the same epoch
// for the partition of Key.
const (
	FirstModeKind    Kind            = 128
	FirstModePurpose replica.Purpose = 128
)
