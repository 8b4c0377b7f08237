package client

import (
	"context"

	"kvd/lsm/kv"
)

// ScanPrefix is like Scan for the keys that begin with prefix. An empty prefix selects all keys.
func (c *Client) ScanPrefix(ctx context.Context, prefix []byte, limit int,
	fn func(key, value []byte) error) error {
	return c.Scan(ctx, prefix, kv.AppendPrefixEnd(nil, prefix), limit, fn)
}

// ScanPrefix is like Scan for the keys that begin with prefix. An empty prefix selects all keys. If
// the prefix contains a {hash tag}, only one partition is read, and the keys are in order.
func (c *ClusterClient) ScanPrefix(ctx context.Context, prefix []byte, limit int, o ReadOptions,
	fn func(key []byte, values [][]byte) error) error {
	return c.Scan(ctx, prefix, kv.AppendPrefixEnd(nil, prefix), limit, o, fn)
}
