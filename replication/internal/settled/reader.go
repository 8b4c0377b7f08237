package settled

import (
	"time"

	"kvd/replication/internal/cas"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/ring"
	"kvd/replication/version"
)

// Reader serves the settled reads of one shard. A data shard coordinates them for keys of any
// partition, and a stateless shard responds to the peers.
type Reader struct {
	env *env.Env
	Hooks

	queue   []item // of the next collection
	arena   version.Arena
	touches touches
}

// Hooks connect a Reader to its core.
type Hooks struct {
	// Serve passes a request to the replication mode of its key, in a later step.
	Serve func(from env.Origin, raw []byte, deadline time.Duration)
	// Settles reports whether the replication mode of a key allows settled reads.
	Settles func(key []byte, p version.Policy) bool
	Caches  func() ring.CacheBuckets
	CatchUp env.CatchUp
	Backoff *Backoff // shared by all shards
	Turns   *Turns   // likewise
}

// NewReader returns the Reader of a shard.
func NewReader(e *env.Env, h Hooks) *Reader { return &Reader{env: e, Hooks: h} }

// Routes lists the inputs of r.
func (r *Reader) Routes() env.Routes {
	return env.Routes{
		Messages: env.MessageHandlers{env.MsgStamps: r.peerQueries, env.MsgStamped: r.peerReports,
			env.MsgTouches: r.peerTouches, env.MsgHold: r.peerHolds},
		Work: env.WorkHandlers{env.ForProbe: r.probed, env.ForPeerProbe: r.probedForPeer},
	}
}

// client receives what a collection has found.
type client interface {
	// collected is called once for each item. f is valid only during the call, except for the bytes
	// of its values.
	collected(e *env.Env, index int32, f *finding)
}

// finding is the result of a collection for one key.
type finding struct {
	stamp uint64 // on which a majority agrees, or 0
	// isSettled means that the fields below are the result of a read. A key with a stamp is not
	// settled if its object is too large, may be a copy or has expired.
	isSettled bool
	isLarge   bool

	isRecord   bool
	object     version.Object
	record     cas.Record // if isRecord
	generation uint64     // see cas.Record.Revision
	now        int64      // by which expiry was judged
	isCached   bool       // the key is in a cache bucket
	part       ring.Partition
	owners     []ring.NodeID
	reported   ownerSet // those that have reported the stamp

	// instant is equal for keys that are known to have had their objects at the same moment, and
	// otherwise 0.
	instant uint64
}

// maxCollectionKeys limits the size of a message, and the time for which a shard is locked.
const maxCollectionKeys = 4096

// Flush begins the collections for the keys that a step has queued. It must follow the inputs and
// the timers of each step of a data shard.
func (r *Reader) Flush() {
	for len(r.queue) > 0 { // a client may add keys while it gets those that are not settled
		n := min(len(r.queue), maxCollectionKeys)
		c := &collection{reader: r, items: r.queue[:n:n]}
		if r.queue = r.queue[n:]; len(r.queue) == 0 {
			r.queue = nil
		}
		c.begin(r.env)
	}
}

// mayCollect reports whether the cluster has stamps for a partition.
func mayCollect(e *env.Env, part ring.Partition) bool {
	move := e.Place.Move(part)
	return (move == nil || !move.Moving()) && !e.HasLoss(part)
}

// counts reports whether this node's stamps for a partition count toward a quorum.
func (r *Reader) counts(part ring.Partition) bool {
	e := r.env
	return e.Place.Owns(e.Self, part) && r.CatchUp.ReadsCount(part) && !e.IsOutdatedCopy()
}

// leafOf returns the leaf of a key, and false if the key is never settled.
func (r *Reader) leafOf(key []byte) (replica.Leaf, bool) {
	policy := r.env.Config.Policy(key)
	ok := policy != version.Closed && !cas.IsCommitKey(key) && r.Settles(key, policy)
	return replica.LeafOf(key, policy == version.Linearizable), ok
}

// leaderOf returns the number of the node that probably leads a partition. A client sends its
// writes to the node that a response names.
func leaderOf(e *env.Env, part ring.Partition) uint32 {
	owners := e.Place.Owners(part)
	if number := e.Replica.PromisedTo(part).Node(); number != 0 && e.Place.Owns(e.Self, part) {
		return number
	}
	return owners[0].Number()
}
