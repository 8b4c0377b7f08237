package redis

import (
	"bytes"
	"context"
	"errors"
	"net"

	"kvd/cmd/kvd/door"
	"kvd/replication/client"
	"kvd/replication/ring"
)

// remote is the space of a cluster, and of any bucket without an order of its changes. There a
// command reads what it needs, and writes on condition that this is still so; else it is done
// again. So a command of one key is exact. One of several keys is so for each of them, but others
// may see one key changed and the next not yet.
type remote struct {
	scanner
	store door.Store
	addr  net.Addr // where this door is
}

// scan reads the partitions of this node's share, one after the other.
func (r *remote) scan(ctx context.Context, from *place, prefix []byte, limit int,
	fn func(key, value []byte)) (*place, error) {
	c, err := r.describe(ctx)
	if err != nil || c == nil {
		return r.scanner.scan(ctx, from, prefix, limit, fn)
	}
	first, end := c.share(c.self, ring.Partitions)
	lower := prefix
	if from.key != nil { // the share may be another meanwhile: this scan keeps to the one it has
		first, end, lower = from.part, from.end, from.key
	}
	n, last := 0, []byte(nil)
	for ; first < end && last == nil && err == nil; lower = prefix {
		parts := []ring.Partition{ring.Partition(first)}
		if first++; string(lower) == string(prefix) {
			for ; first < end; first++ {
				parts = append(parts, ring.Partition(first))
			}
		}
		err = r.store.ScanPartitions(ctx, parts, lower, door.PrefixEnd(prefix), limit-min(n, limit),
			client.ReadOptions{}, func(key []byte, v client.Values) error {
				if n++; n == limit {
					last = bytes.Clone(key)
				}
				fn(key, v.All[0])
				return nil
			})
	}
	if err != nil || last == nil {
		return nil, err
	}
	return &place{append(last, 0), int(ring.PartitionOf(last)), end}, nil
}

// describe asks for the nodes that are up.
func (r *remote) describe(ctx context.Context) (*cluster, error) {
	known, err := r.store.Ring(ctx)
	if errors.Is(err, client.ErrNoCluster) {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	return r.clusterOf(&known), nil
}
