package client

import (
	"bytes"
	"context"
	"fmt"
	"slices"

	"kvd/replication/ring"
	"kvd/replication/wire"
)

// A cursor is one of these bytes followed by the last key. The byte records the order of the scan,
// which changes when a standalone node is converted to a cluster.
const (
	inKeyOrder       = 1
	inPartitionOrder = 2
	inReverseOrder   = 3
)

// ScanPage is like ScanValues, but can be resumed. Pass an empty cursor for the first page, and
// then the cursor that the previous call with the same bounds and direction has returned. Any
// client of the same cluster can use a cursor, and it does not expire.
//
// Without an error, next is nil if the scan is complete; the last page may have no keys. With an
// error, next continues after the last key for which fn has returned nil.
func (c *ClusterClient) ScanPage(ctx context.Context, lower, upper, cursor []byte, limit int,
	o ReadOptions, fn func(key []byte, v Values) error) (next []byte, err error) {
	r, err := c.currentRing(ctx, wire.DeadlineOf(ctx, c.Timeout))
	if err != nil {
		return cursor, err
	}

	order := byte(inPartitionOrder)
	parts := scanPartitions(lower, upper)
	if r.IsStandalone {
		order = inKeyOrder
		parts = []ring.Partition{wire.AllKeys}
	}
	if o.Reverse {
		order = inReverseOrder
	}

	next = bytes.Clone(cursor)
	count := 0
	scan := func(parts []ring.Partition, lower []byte) error {
		if len(parts) == 0 || (limit > 0 && count == limit) {
			return nil
		}

		left := limit
		if limit > 0 {
			left -= count
		}

		return c.scanParts(ctx, parts, lower, upper, left, o, func(key []byte, v Values) error {
			err := fn(key, v)
			if err == nil {
				next = append(append(next[:0], order), key...)
				count++
			}
			return err
		})
	}

	if len(cursor) > 0 {
		if err := checkCursor(cursor, order, lower, upper); err != nil {
			return cursor, err
		}
	}

	// Resume after the key of the cursor. In a forward scan, that key bounds only its own
	// partition, and the later partitions begin at lower again.
	if len(cursor) > 0 && o.Reverse {
		upper = cursor[1:]
	} else if len(cursor) > 0 {
		at := max(slices.Index(parts, ring.PartitionOf(cursor[1:])), 0)
		if err := scan(parts[at:at+1], append(bytes.Clone(cursor[1:]), 0)); err != nil {
			return next, err
		}
		parts = parts[at+1:]
	}

	if err := scan(parts, lower); err != nil || (limit > 0 && count == limit) {
		return next, err
	}
	return nil, nil
}

func checkCursor(cursor []byte, order byte, lower, upper []byte) error {
	switch key := cursor[1:]; {
	case cursor[0] == inKeyOrder && order == inPartitionOrder:
		return fmt.Errorf("%w: %w", wire.ErrBadRequest, errConverted)
	case cursor[0] != order, len(key) == 0, bytes.Compare(key, lower) < 0,
		len(upper) > 0 && bytes.Compare(key, upper) >= 0:
		return fmt.Errorf("%w: the cursor is not from a scan of these keys; start the scan again",
			wire.ErrBadRequest)
	}
	return nil
}
