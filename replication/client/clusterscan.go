package client

import (
	"bytes"
	"cmp"
	"context"
	"fmt"
	"sync"

	"kvd/replication/ring"
	"kvd/replication/wire"
)

// scanConcurrency is how many partitions the scans of a client read together, each at least one. A
// scan gets to its share of them once it has gone through as many. With 16 for each, 64 callers who
// read all of 400 MB had a thousand pages under way, and waited for one until the call timed out.
const scanConcurrency = 16

// Scan calls fn with each key in [lower, upper) and all its values. It stops after limit keys (0
// means no limit), or when fn returns an error, which Scan then returns. The slices passed to fn
// are valid only during the call.
//
// A cluster is scanned partition by partition, and keys are sorted only within a partition. Keys
// with the same {hash tag} are in the same partition. If the common prefix of the bounds contains a
// hash tag, only that partition is read. A standalone node returns all keys in order.
//
// A key that is written during the scan may or may not be returned. Every other key is returned
// exactly once. Scan prefetches at most two pages of about 192 KiB per partition.
func (c *ClusterClient) Scan(ctx context.Context, lower, upper []byte, limit int, o ReadOptions,
	fn func(key []byte, values [][]byte) error) error {
	return c.ScanValues(ctx, lower, upper, limit, o, func(key []byte, v Values) error {
		return fn(key, v.All)
	})
}

// ScanValues is like Scan, but also reports expiry times. Only All and Expires are set in the
// Values passed to fn.
func (c *ClusterClient) ScanValues(ctx context.Context, lower, upper []byte, limit int,
	o ReadOptions, fn func(key []byte, v Values) error) error {
	return c.ScanPartitions(ctx, scanPartitions(lower, upper), lower, upper, limit, o, fn)
}

// ScanPartitions is like ScanValues, but scans only the given partitions, in order. A standalone
// node has a single partition that holds all keys.
func (c *ClusterClient) ScanPartitions(ctx context.Context, parts []ring.Partition, lower,
	upper []byte, limit int, o ReadOptions, fn func(key []byte, v Values) error) error {
	if limit < 0 {
		return errNegativeLimit
	}
	r, err := c.currentRing(ctx, wire.DeadlineOf(ctx, c.Timeout))
	if err != nil {
		return err
	}
	if r.Alone {
		parts = []ring.Partition{wire.AllKeys}
	}
	var wg sync.WaitGroup
	defer wg.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	c.scans.Add(1)
	defer c.scans.Add(-1)
	// One at first, then twice as many each time: most scans with a limit find enough in the first.
	// With 16 at once, 64 callers who scan 50 pairs got 55 a second instead of 800.
	ahead, window := make([]chan fetched, 0, scanConcurrency), 1
	for i, begun, count := 0, 0, 0; i < len(parts); i++ {
		for ; begun < len(parts) && len(ahead) < window; begun++ {
			pages := make(chan fetched, 1)
			ahead = append(ahead, pages)
			s := partitionScan{c, parts[begun], lower, upper, max(limit-count, 0), o}
			wg.Go(func() {
				defer close(pages)
				s.run(ctx, pages)
			})
		}
		for page := range ahead[0] {
			if page.err != nil {
				if !r.Alone {
					page.err = fmt.Errorf("partition %d: %w", parts[i], page.err)
				}
				return cmp.Or(ctx.Err(), page.err)
			}
			p := wire.ReadClusterPage(page.resp, page.hasExpiry)
			for p.Next() {
				count++
				if err := fn(p.Key, distinct(p.Values, p.Expires)); err != nil {
					return err
				}
				if count == limit {
					return nil
				}
			}
		}
		if err := ctx.Err(); err != nil {
			return err
		}
		ahead = ahead[:copy(ahead, ahead[1:])]
		window = min(2*window, max(scanConcurrency/int(c.scans.Load()), 1))
	}
	return nil
}

// scanPartitions lists the partitions that may hold keys of a range.
func scanPartitions(lower, upper []byte) []ring.Partition {
	open, end := bytes.IndexByte(lower, '{'), -1
	if open >= 0 {
		end = bytes.IndexByte(lower[open:], '}')
	}
	if end > 1 && upper != nil && bytes.HasPrefix(upper, lower[:open+end]) {
		tagged := lower[:open+end+1]
		// All keys between two that begin with the tag begin with it, if both really do.
		afterTag := append(bytes.Clone(lower[:open+end]), '}'+1)
		if bytes.Compare(upper, afterTag) <= 0 {
			return []ring.Partition{ring.PartitionOf(tagged)}
		}
	}
	all := make([]ring.Partition, ring.Partitions)
	for i := range all {
		all[i] = ring.Partition(i)
	}
	return all
}

// partitionScan fetches what one partition has of a range.
type partitionScan struct {
	c            *ClusterClient
	part         ring.Partition
	lower, upper []byte
	limit        int // 0: none
	o            ReadOptions
}

// run gives page after page, all of them well formed, until the last one, an error, which is given
// too, or the end of ctx.
func (s *partitionScan) run(ctx context.Context, pages chan<- fetched) {
	op := wire.Op{Kind: wire.KindPage, Part: s.part, Lower: s.lower, Upper: s.upper,
		Level: s.o.Level, Strict: s.o.Strict}
	for got := 0; ; {
		op.Limit = uint64(s.limit - got)
		body, err := s.c.call(ctx, &op)
		count, following := 0, []byte(nil)
		if err == nil {
			count, following, err = wire.MeasureClusterPage(body, op.Lower, op.TellExpiry)
		}
		select {
		case pages <- fetched{body, err, op.TellExpiry}:
		case <-ctx.Done():
			return
		}
		if s.limit > 0 {
			got += count
		}
		if err != nil || len(following) == 0 || s.limit > 0 && got >= s.limit {
			return
		}
		op.Lower = following
	}
}
