package client

import (
	"bytes"
	"context"
	"slices"
	"sync"

	"kvd/replication/internal/sender"
	"kvd/replication/ring"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// digestValueBytes limits the values that one digest request covers, unless it has one key.
const digestValueBytes = 4 << 20

// CompareAll compares pairs with the stored data at QUORUM. It returns the indexes, in ascending
// order, of the pairs whose key has no value or whose most recently written value differs. It does
// not compare expiry times. It stops after the first error.
//
// CompareAll is much cheaper than GetAll if most pairs are equal, because it first asks a quorum of
// the replicas for digests of their values, and reads only the keys that these do not confirm.
func (c *ClusterClient) CompareAll(ctx context.Context, pairs []Pair) (differing []int, err error) {
	var keys [][]byte
	var indexes []int
	for first := 0; first < len(pairs); {
		n := digestPrefix(pairs[first:])
		for _, i := range c.unconfirmed(ctx, pairs[first:first+n]) {
			keys = append(keys, pairs[first+i].Key)
			indexes = append(indexes, first+i)
		}

		first += n
		if len(keys) < wire.MaxMultiKeys && first < len(pairs) {
			continue
		}

		var failures errorSet
		isEqual := make([]bool, len(keys))
		report := func(j int, v Values, err error) {
			failures.add(err)
			isEqual[j] = len(v.All) > 0 && bytes.Equal(v.All[0], pairs[indexes[j]].Value)
		}
		c.callMulti(ctx, len(keys), &multiReads{c: c, keys: keys, report: report}, stopAfterError)
		if failures.err != nil {
			return nil, failures.err
		}

		for j, i := range indexes {
			if !isEqual[j] {
				differing = append(differing, i)
			}
		}
		keys = keys[:0]
		indexes = indexes[:0]
	}

	return differing, nil
}

// digestPrefix returns how many of the first pairs fit in one digest request.
func digestPrefix(pairs []Pair) int {
	size := 0
	for i, p := range pairs {
		size += len(p.Key) + len(p.Value)
		if (i > 0 && size > digestValueBytes) ||
			i == wire.MaxMultiKeys {
			return i
		}
	}
	return len(pairs)
}

// unconfirmed returns the indexes of the pairs that the digests of a quorum do not confirm. It asks
// each member for one digest over all keys that are assigned to that member, so a mismatch leaves
// all of those keys unconfirmed.
func (c *ClusterClient) unconfirmed(ctx context.Context, pairs []Pair) (indexes []int) {
	t := c.table()
	if t.ring == nil || t.stale {
		_, _ = c.currentRing(ctx, wire.DeadlineOf(ctx, c.Timeout)) // the reads report an error
		t = c.table()
	}

	queried := map[int][]int{} // indexes of pairs, by member
	isConfirmed := make([]bool, len(pairs))
	var space [8]int
	for i, p := range pairs {
		members := t.digestQuorum(space[:0], p.Key)
		isConfirmed[i] = len(members) > 0
		for _, m := range members {
			queried[m] = append(queried[m], i)
		}
	}

	var mu sync.Mutex
	var running sync.WaitGroup
	for m, subset := range queried {
		running.Go(func() {
			if c.hasDigest(ctx, t.ring, t.ring.Members[m].Addr, pairs, subset) {
				return
			}
			mu.Lock()
			defer mu.Unlock()
			for _, i := range subset {
				isConfirmed[i] = false
			}
		})
	}

	running.Wait()
	for i := range pairs {
		if !isConfirmed[i] {
			indexes = append(indexes, i)
		}
	}
	return indexes
}

// digestQuorum appends to dst a majority of the replicas of key, as indexes of members. It returns
// nil if too many have failed, or if digests cannot confirm the key.
func (t *routingTable) digestQuorum(dst []int, key []byte) []int {
	part := int(ring.PartitionOf(key))
	if t.ring == nil || part >= len(t.ring.Owners) || !t.isOrdinary(key) {
		return nil
	}
	owners := t.ring.Owners[part]
	// The first replica has coordinated the write, so the others are the better evidence.
	for _, m := range slices.Backward(owners) {
		if addr := t.ring.Members[m].Addr; addr != "" && !t.isAvoided(addr) {
			dst = append(dst, m)
			if len(dst) > len(owners)/2 {
				return dst
			}
		}
	}
	return nil
}

// isOrdinary reports whether key is valid in a cluster, and in a bucket that uses quorums.
func (t *routingTable) isOrdinary(key []byte) bool {
	policy, _ := t.rules.Of(key)
	usesQuorums := policy == version.KeepSiblings || policy == version.LastWriterWins
	return len(key) > 0 && len(key) <= wire.MaxObjectKeyBytes && usesQuorums
}

// hasDigest reports whether the node at addr has exactly the values of a subset of pairs.
func (c *ClusterClient) hasDigest(ctx context.Context, r *wire.Ring, addr string, pairs []Pair,
	subset []int) bool {
	keys := make([][]byte, len(subset))
	want := wire.NewDigest()
	for j, i := range subset {
		keys[j] = pairs[i].Key
		want.Add(pairs[i].Value)
	}

	op := wire.Op{Kind: wire.KindDigest, Key: keys[0],
		Value: wire.AppendDigestRequest(nil, r.Epoch, keys)}
	conn, err := c.conn(addr)
	if err != nil {
		return false
	}

	// The request only reads, so it may be abandoned (true) if the node falls silent.
	body, err := c.callOnce(ctx, wire.DeadlineOf(ctx, c.Timeout), conn, &op, sender.ReadTimeout,
		true)
	return err == nil && bytes.Equal(body, want.AppendTo(nil))
}
