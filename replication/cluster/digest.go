package cluster

import (
	"context"
	"errors"
	"time"

	"kvd/lsm"
	"kvd/replication/internal/member/replica"
	"kvd/replication/node"
	"kvd/replication/ring"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// serveDigest serves a wire.KindDigest request from the local store. The response is one hash of
// the values of several keys, by which a client verifies them without transferring them. The digest
// is only a shortcut for the common case, which digestOf defines. In any other case the response
// has none, and the client reads the keys.
func (c *Cluster) serveDigest(ctx context.Context, msg, dst []byte) []byte {
	epoch, keys, err := wire.DecodeDigestRequest(msg)
	if err != nil {
		c.node.Counters.Malformed.Add(1)
		return wire.AppendError(dst, err)
	}
	if err := c.admission.checkServing(); err != nil {
		c.node.Counters.Refused.Add(1)
		return wire.AppendError(dst, err)
	}

	start := time.Now()
	dst = append(dst, byte(wire.StatusOK))
	if digest, ok := c.digestOf(ctx, epoch, keys, c.expiryTime(start)); ok {
		dst = digest.AppendTo(dst)
	}
	c.node.Counters.Ops[wire.KindDigest].Record(time.Since(start), true)
	return dst
}

// digestOf returns the digest of the local values of keys. It returns false unless each key has
// exactly one value, and this node's read of it would count toward a quorum of the replicas that
// the client knows.
func (c *Cluster) digestOf(ctx context.Context, epoch uint64, keys [][]byte,
	now int64) (wire.Digest, bool) {
	digest := wire.NewDigest()
	place := c.placement()
	if c.replica.IsCatchingUp() {
		return digest, false
	}

	buf := node.ReadBuffers.Get().(*[node.ReadBufferBytes]byte)
	defer node.ReadBuffers.Put(buf)

	for _, key := range keys {
		part := ring.PartitionOf(key)
		policy := c.replica.Policy(key)
		move := place.Move(part)
		// If the owners of the partition have changed since the client's epoch, the client does not
		// know the current replicas.
		if !place.Owns(c.options.Self, part) || place.EpochOf(part) > epoch {
			return digest, false
		}
		isMoving := move != nil && move.Moving()
		usesQuorums := policy == version.KeepSiblings || policy == version.LastWriterWins
		if isMoving || !usesQuorums || !c.core.Env.CountsInQuorum(part) {
			return digest, false
		}

		o, _, done, err := c.replica.TryReadInto(buf[:0], part, key)
		if !done {
			o, err = c.readForDigest(ctx, part, key)
		}
		if err != nil || len(o.Siblings) != 1 ||
			c.placement().EpochOf(part) != place.EpochOf(part) {
			return digest, false
		}
		if s := &o.Siblings[0]; s.Tombstone || (s.Expires != 0 && len(o.ValuesAt(now)) == 0) {
			return digest, false
		}
		digest.Add(o.Siblings[0].Value)
	}

	return digest, true
}

// readForDigest reads an object that the caller hashes and drops at once. A large one waits for the
// share of the memory that Work on large objects has.
func (c *Cluster) readForDigest(ctx context.Context, part ring.Partition,
	key []byte) (version.Object, error) {
	if err := ctx.Err(); err != nil {
		return version.Object{}, err
	}

	o, err := replica.ReadSmall(c.replica, part, key)
	large, isLarge := errors.AsType[*lsm.LimitError](err)
	if !isLarge {
		return o, err
	}

	m := &c.workers.memory
	weight := m.weigh(large.Bytes)
	if err := m.large.Acquire(ctx, weight); err != nil {
		return o, err
	}
	defer m.large.Release(weight)
	o, _, err = c.replica.Read(part, key)
	return o, err
}
