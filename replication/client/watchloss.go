package client

import (
	"context"
	"slices"

	"kvd/replication/internal/feed"
	"kvd/replication/ring"
)

// ErrDataLost means that acknowledged writes may be gone; see [ClusterClient.CheckLoss].
var ErrDataLost = feed.ErrDataLost

// CheckLoss tells a deletion from a loss, for a watcher whose copy must outlive the watched data.
// Call it after you have received a batch or read a key, and before you change the copy. baseline
// is the result next of the previous call, a cursor for the same prefix, or empty at first.
//
// It fails with [ErrDataLost] if a majority of the disks of a partition has been replaced or
// reverted since the baseline, and with [ErrBadCursor] if Changes.Source has changed. unknown lists
// the partitions of which too few replicas have responded to rule out a loss.
func (c *ClusterClient) CheckLoss(ctx context.Context, prefix, baseline []byte) (next []byte,
	unknown []ring.Partition, err error) {
	at, err := feed.DecodeCursor(prefix, baseline)
	if err != nil {
		return nil, nil, err
	}

	// The check needs no entries, so it asks for a part of the prefix that has no keys.
	w := watch{scope: slices.Concat(prefix, []byte("\x00kvd-loss"))}
	response, err := c.readJournals(ctx, &w, &at)
	if err != nil {
		return nil, nil, err
	}

	at, parts, err := feed.CheckLoss(&at, response)
	if err != nil {
		return nil, nil, err
	}
	return at.Encode(prefix), slices.Collect(parts.All()), nil
}
