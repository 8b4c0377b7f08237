package main

import (
	"context"
	"errors"
	"fmt"

	"kvd/lsm"
	"kvd/replication"
	"kvd/replication/client"
)

// aloneNode is a node by itself, also as a store of import and export. The Client asks for what
// only such a node has, values for what it has in common with a cluster: when values end, say.
// Earlier versions know nothing of that, and all they have are plain values.
type aloneNode struct {
	*replication.Client
	values *replication.ClusterClient
	addr   string
}

func (p *program) aloneNode(n *reachedNode) aloneNode {
	return aloneNode{n.client(), p.clusterClient(n), n.addr}
}

// explain says why a node of an earlier version cannot do something.
func (n aloneNode) explain(err error) error {
	if errors.Is(err, client.ErrNoCluster) {
		return fmt.Errorf("the standalone node at %s runs an older version that does not "+
			"support this operation; upgrade the node", n.addr)
	}
	return err
}

// get returns no values if the key has none.
func (n aloneNode) get(ctx context.Context, key []byte) (replication.Values, error) {
	v, err := n.values.Get(ctx, key, replication.ReadOptions{})
	if !errors.Is(err, client.ErrNoCluster) {
		return v, err
	}
	value, err := n.Get(ctx, key, nil)
	if errors.Is(err, lsm.ErrNotFound) {
		return replication.Values{}, nil
	}
	return replication.Values{All: [][]byte{value}}, err
}

func (n aloneNode) put(ctx context.Context, key, value []byte, o replication.WriteOptions) error {
	if o.Context == nil && o.TTL == 0 && o.Expires.IsZero() {
		return n.Put(ctx, key, value, o.Durability)
	}
	_, err := n.values.Put(ctx, key, value, o)
	return n.explain(err)
}

func (n aloneNode) delete(ctx context.Context, key []byte, o replication.WriteOptions) error {
	if o.Context == nil {
		return n.Delete(ctx, key, o.Durability)
	}
	_, err := n.values.Delete(ctx, key, o)
	return n.explain(err)
}

func (n aloneNode) scan(ctx context.Context, lower, upper []byte, limit int, fn printValues) error {
	err := n.values.ScanValues(ctx, lower, upper, limit, replication.ReadOptions{}, fn)
	if !errors.Is(err, client.ErrNoCluster) {
		return err
	}
	v := replication.Values{All: make([][]byte, 1)}
	return n.Scan(ctx, lower, upper, limit, func(key, value []byte) error {
		v.All[0] = value
		return fn(key, v)
	})
}

func (n aloneNode) putAll(ctx context.Context, pairs []replication.Pair, d lsm.Durability) error {
	return n.explain(n.values.PutAll(ctx, pairs, replication.WriteOptions{Durability: d}, nil))
}

func (n aloneNode) Close() error { return errors.Join(n.values.Close(), n.Client.Close()) }
