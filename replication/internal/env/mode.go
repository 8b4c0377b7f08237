package env

import (
	"time"

	"kvd/replication/internal/replica"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// Mode is a replication protocol for the keys of some buckets. Each data shard has its own
// instance, which serves the partitions of that shard. The dispatcher calls its methods within a
// step, one at a time. A Mode acts only through its Env, and must not block, read a clock or use
// randomness other than Config.Rand.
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

// NewMode creates a replication mode for one shard.
type NewMode func(e *Env, g Guards) Mode

// Guards are the checks that every mode must apply to its requests.
type Guards struct {
	// Gate must be consulted before a write begins.
	Gate Gate
	// ReadsCount reports whether this node has all the data of a partition. If it does not, a local
	// read may miss acknowledged writes, and the mode must not rely on it.
	ReadsCount func(part ring.Partition) bool
}

// Gate delays a write until the cluster supports its features. See topology.Gate.
type Gate interface {
	// MayBegin reports whether the write may begin now. If not, the Gate has rejected the write or
	// will pass it to Mode.Start again.
	MayBegin(from Origin, op wire.Op, raw []byte, deadline time.Duration) bool
}

// Routes lists the inputs of a subsystem. Each message kind and each purpose has one handler.
type Routes struct {
	// Keys reports whether a Mode serves the bucket of a key. It is nil for the one mode that
	// serves the remaining buckets, and with them the requests that may span buckets: batches and
	// scans.
	Keys     func(key []byte) bool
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
