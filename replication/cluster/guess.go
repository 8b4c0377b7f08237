package cluster

import (
	"bytes"
	"time"

	"kvd/lsm/budget"
	"kvd/replication/internal/cas"
	"kvd/replication/internal/member/replica"
	"kvd/replication/localtxn"
	"kvd/replication/node"
	"kvd/replication/ring"
	"kvd/replication/version"
)

// Guess returns the state that this node's replica has for a linearizable key, as a transaction
// would report it. The state may be outdated or may never be chosen, so a condition on its version
// must confirm it before anything depends on it.
//
// Guess does not block. It adds the value to lease, and counts as a read for the eviction of a
// cache. ok is false if this node does not own the key, if the value is not in memory or has
// expired, or if the lease has no room for it.
//
// It is meant for the kvd server, and checks no access rights.
func (c *Cluster) Guess(key []byte, lease *budget.Lease) (h localtxn.Held, ok bool) {
	part := ring.PartitionOf(key)
	isOwned := c.placement().Owns(c.options.Self, part) && !c.replica.IsCatchingUp()
	if !isOwned || c.replica.Policy(key) != version.Linearizable || cas.IsCommitKey(key) {
		return h, false
	}

	buf := node.ReadBuffers.Get().(*[node.ReadBufferBytes]byte)
	defer node.ReadBuffers.Put(buf)

	o, _, isDone, err := c.replica.TryReadInto(buf[:0], part, key)
	record, isRecord := cas.RecordOf(o)
	if !isDone || err != nil || !isRecord {
		return h, false
	}

	replica.Touch(c.replica, key)
	if !record.Exists() || replica.FloorsOf(c.replica, part).Covers(key, uint64(record.At)) {
		return h, true
	}

	hasExpired := record.Expires != 0 && int64(record.Expires) <= c.expiryTime(time.Now())
	if hasExpired || !lease.TryAdd(len(record.Value)) {
		return h, false
	}

	_, isCached := c.core.Caches().Of(key)
	return localtxn.Held{Value: bytes.Clone(record.Value), Version: uint64(record.Version),
		Expires: int64(record.VisibleExpiry(!isCached))}, true
}
