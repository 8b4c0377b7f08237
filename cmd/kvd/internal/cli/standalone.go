package cli

import (
	"context"
	"errors"
	"fmt"

	"kvd/lsm"
	"kvd/replication"
	"kvd/replication/client"
)

// Standalone is a client of a standalone node, and implements bulk.Store. The embedded Client makes
// the requests that only a standalone node supports. Values makes those that it shares with a
// cluster, such as writes with an expiry; older nodes do not support these and store only plain
// values.
type Standalone struct {
	*replication.Client
	Values *replication.ClusterClient
	addr   string
}

func (env *Env) Standalone(n *Connection) Standalone {
	return Standalone{n.Client(), env.ClusterClient(n), n.Addr}
}

// Explain rewrites the error of an older node that does not support a request.
func (n Standalone) Explain(err error) error {
	if errors.Is(err, client.ErrNoCluster) {
		return fmt.Errorf("the standalone node at %s runs an older version that does not "+
			"support this operation; upgrade the node", n.addr)
	}
	return err
}

// GetValues returns no values if the key has none.
func (n Standalone) GetValues(ctx context.Context, key []byte) (replication.Values, error) {
	v, err := n.Values.Get(ctx, key, replication.ReadOptions{})
	if !errors.Is(err, client.ErrNoCluster) {
		return v, err
	}
	value, err := n.Get(ctx, key, nil)
	if errors.Is(err, lsm.ErrNotFound) {
		return replication.Values{}, nil
	}
	return replication.Values{All: [][]byte{value}}, err
}

func (n Standalone) PutValue(ctx context.Context, key, value []byte,
	o replication.WriteOptions) error {
	if o.Context == nil && o.TTL == 0 && o.Expires.IsZero() {
		return n.Put(ctx, key, value, o.Durability)
	}
	_, err := n.Values.Put(ctx, key, value, o)
	return n.Explain(err)
}

func (n Standalone) DeleteValue(ctx context.Context, key []byte, o replication.WriteOptions) error {
	if o.Context == nil {
		return n.Delete(ctx, key, o.Durability)
	}
	_, err := n.Values.Delete(ctx, key, o)
	return n.Explain(err)
}

func (n Standalone) ScanValues(ctx context.Context, lower, upper []byte, limit int,
	fn ScanFunc) error {
	err := n.Values.ScanValues(ctx, lower, upper, limit, replication.ReadOptions{}, fn)
	if !errors.Is(err, client.ErrNoCluster) {
		return err
	}
	v := replication.Values{All: make([][]byte, 1)}
	return n.Scan(ctx, lower, upper, limit, func(key, value []byte) error {
		v.All[0] = value
		return fn(key, v)
	})
}

func (n Standalone) PutPairs(ctx context.Context, pairs []replication.Pair,
	d lsm.Durability) error {
	return n.Explain(n.Values.PutAll(ctx, pairs, replication.WriteOptions{Durability: d}, nil))
}

func (n Standalone) Close() error { return errors.Join(n.Values.Close(), n.Client.Close()) }
