package client

import (
	"context"
	"slices"
	"time"

	"kvd/replication/ring"
	"kvd/replication/wire"
)

// Pair is a key-value pair for [ClusterClient.PutAll] and [ClusterClient.CompareAll].
type Pair struct {
	Key, Value []byte
	Expires    time.Time // expiry time; if zero, the WriteOptions apply
}

// PutAll writes pairs concurrently, as independent writes in no particular order. It stops after
// the first error, which implies nothing about the other pairs. If done is not nil, it is called
// with the index of each pair that was written, from several goroutines at once.
//
// PutAll is meant for bulk loads. A cluster replicates the pairs of one partition together, so it
// is fastest with tens of thousands of pairs per call. It proceeds at the speed of the slowest
// responsive replica, so that none falls behind, but success depends only on o.Level.
func (c *ClusterClient) PutAll(ctx context.Context, pairs []Pair, o WriteOptions,
	done func(i int)) error {
	if len(pairs) == 0 {
		return nil
	}
	if _, err := c.currentRing(ctx, wire.DeadlineOf(ctx, c.Timeout)); err != nil {
		return err
	}
	call := &putAllCall{c: c, pairs: pairs, options: o, done: done}
	groups := groupByPartition(c.table(), pairs, o.Context == nil)
	c.callMulti(ctx, len(groups), &partitionWrites{putAllCall: call, groups: groups},
		stopAfterError)
	return call.failures.err
}

// putAllCall holds the arguments and the result of PutAll.
type putAllCall struct {
	c        *ClusterClient
	pairs    []Pair
	options  WriteOptions
	done     func(i int)
	failures errorSet
}

// maxGroupBytes limits the keys and values of a group. Replicas store a write of this size without
// handing it to another goroutine, and larger groups would gain nothing.
const maxGroupBytes = 32 << 10

// groupByPartition divides the indexes of pairs into groups that one batch can write: they have the
// same partition and expiry time. A pair forms a group of its own if its key is invalid or is not
// in a bucket that uses quorums (see isOrdinary), or if the node is standalone. mayGroup is false
// if the writes have a causal context, which a batch cannot carry. No pairs are grouped then.
func groupByPartition(t *routingTable, pairs []Pair, mayGroup bool) (groups [][]int) {
	const alone = ring.Partitions // sorts after all partitions
	mayGroup = mayGroup && t.ring != nil && !t.ring.IsStandalone
	parts := make([]ring.Partition, len(pairs))
	order := make([]int, len(pairs))
	for i, p := range pairs {
		parts[i] = alone
		order[i] = i
		if mayGroup && t.isOrdinary(p.Key) {
			parts[i] = ring.PartitionOf(p.Key)
		}
	}

	slices.SortFunc(order, func(a, b int) int {
		if parts[a] != parts[b] {
			return int(parts[a]) - int(parts[b])
		}
		return a - b
	})

	for len(order) > 0 {
		first := order[0]
		n := 1
		size := len(pairs[first].Key) + len(pairs[first].Value)
		for ; n < min(len(order), multiKeyLimit) && parts[first] != alone; n++ {
			p := &pairs[order[n]]
			size += len(p.Key) + len(p.Value)
			if size > maxGroupBytes ||
				parts[order[n]] != parts[first] || !p.Expires.Equal(pairs[first].Expires) {
				break
			}
		}
		groups = append(groups, order[:n:n])
		order = order[n:]
	}

	return groups
}

// partitionWrites implements multiItems (see multi.go) for PutAll. An item is a group of pairs,
// which is sent as a batch with wire.Op.Independent, or as a write if it has one pair. split and
// sendAlone are the fallback, which sends the pairs of a group one by one.
type partitionWrites struct {
	*putAllCall
	groups [][]int // indexes of pairs
}

func (*partitionWrites) kind() wire.Kind { return wire.KindMultiWrite }

// write returns the arguments of Put for pair i.
func (p *partitionWrites) write(i int) Write {
	w := Write{Key: p.pairs[i].Key, Value: p.pairs[i].Value, Options: p.options}
	if end := p.pairs[i].Expires; !end.IsZero() {
		w.Options.TTL = 0
		w.Options.Expires = end
	}
	return w
}

func (p *partitionWrites) request(g int, op *wire.Op) bool {
	others := op.Others[:0] // saves the buffer, because the next line resets op
	if !p.write(p.groups[g][0]).request(op) {
		return false
	}
	for _, i := range p.groups[g][1:] {
		others = append(others, wire.Write{Key: p.pairs[i].Key, Value: p.pairs[i].Value})
	}
	op.AwaitReplicas = true
	op.Others = others
	if len(others) > 0 {
		op.Kind = wire.KindBatch
		op.Independent = true
	}
	return true
}

func (p *partitionWrites) split(g int) (multiItems, int) {
	if len(p.groups[g]) == 1 {
		return nil, 0
	}
	singles := slices.Collect(slices.Chunk(p.groups[g], 1))
	return &partitionWrites{putAllCall: p.putAllCall, groups: singles}, len(singles)
}

func (p *partitionWrites) decode(g int, body []byte) error {
	var op wire.Op
	p.write(p.groups[g][0]).request(&op)
	_, err := p.c.decodeWritten(&op, body)
	return p.report(g, err)
}

func (p *partitionWrites) sendAlone(ctx context.Context, g int) error {
	w := p.write(p.groups[g][0])
	_, err := p.c.Put(ctx, w.Key, w.Value, w.Options)
	return p.report(g, err)
}

func (p *partitionWrites) fail(_ int, err error) { p.failures.add(err) }

func (p *partitionWrites) report(g int, err error) error {
	p.failures.add(err)
	if err == nil && p.done != nil {
		for _, i := range p.groups[g] {
			p.done(i)
		}
	}
	return err
}
