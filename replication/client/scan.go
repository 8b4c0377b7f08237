package client

import (
	"cmp"
	"context"
	"errors"
	"time"

	"kvd/lsm/kv"
	"kvd/replication/internal/sender"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// Scan calls fn with each key-value pair in [lower, upper), in key order. An empty bound means
// unbounded. Scan stops after limit pairs (0 means no limit), or when fn returns an error, which
// Scan then returns. The key and value are valid only during the call to fn.
//
// Pairs are fetched in pages, and the next page is prefetched while fn runs. Each page is a
// consistent snapshot, but the whole scan is not: it sees a concurrent write to a key that it has
// not fetched yet. For a snapshot of the whole database, use Checkpoint.
func (c *Client) Scan(ctx context.Context, lower, upper []byte, limit int,
	fn func(key, value []byte) error) error {
	return c.scan(ctx, wire.Request{Lower: lower, Upper: upper}, limit, fn)
}

// ScanKeys is like Scan, but does not transfer the values.
func (c *Client) ScanKeys(ctx context.Context, lower, upper []byte, limit int,
	fn func(key []byte) error) error {
	r := wire.Request{Lower: lower, Upper: upper, KeysOnly: true}
	return c.scan(ctx, r, limit, func(key, _ []byte) error { return fn(key) })
}

var errNegativeLimit = errors.New("the scan limit must not be negative")

// fetched is a page or an error that the prefetching goroutine passes to the scan.
type fetched struct {
	resp      []byte // a status byte, followed by the page
	err       error
	hasExpiry bool          // cluster pages only: see wire.Op.TellExpiry
	consumed  chan struct{} // if not nil, the consumer closes it when it is done with resp
	rest      []span        // the partitions that were requested, but that the page has not reached
}

func (c *Client) scan(ctx context.Context, r wire.Request, limit int,
	fn func(key, value []byte) error) error {
	if limit < 0 {
		return errNegativeLimit
	}

	for _, b := range [][]byte{r.Lower, r.Upper} {
		if len(b) > kv.MaxKeyBytes+1 {
			return &kv.KeySizeError{Bytes: len(b)}
		}
	}

	ctx, cancel := context.WithCancel(ctx)
	pages := make(chan fetched)
	spare := make(chan []byte, 2) // two buffers: one being read, one being filled
	spare <- nil
	spare <- nil
	go func() {
		defer close(pages)
		c.fetchPages(ctx, r, limit, pages, spare)
	}()
	defer func() {
		cancel()
		for range pages { // wait for fetchPages to return
		}
	}()

	for page := range pages {
		if page.err != nil {
			return cmp.Or(ctx.Err(), page.err) // a remote error may not match ctx.Err()
		}

		p := wire.ReadPage(page.resp[1:], r.KeysOnly)
		for p.Next() {
			// An idempotency record is an internal key that stores the outcome of a write; see
			// idempotencyrecord.go.
			if ring.IsIdempotencyRecord(p.Key) {
				continue
			}
			if err := fn(p.Key, p.Value); err != nil {
				return err
			}
		}

		if err := p.Err(); err != nil {
			return err
		}
		spare <- page.resp
	}

	return ctx.Err()
}

// pageLimit returns the entry limit for the next page of a scan that began at the given time. A
// scan that wants full pages sends sender.YieldingLimit, which lets the node delay them in favor of
// other requests. It stops doing so once it has used a quarter of its time.
func pageLimit(ctx context.Context, began time.Time, limit uint64) uint64 {
	if (limit == 0 || limit >= wire.MaxPageEntries) && !sender.IsUrgent(ctx, began, time.Now()) {
		return sender.YieldingLimit
	}
	return min(limit, wire.MaxPageEntries)
}

// fetchPages sends pages to the channel until the range or the limit is exhausted, a request fails,
// or ctx is done. It takes the buffer for each page from spare.
func (c *Client) fetchPages(ctx context.Context, r wire.Request, limit int,
	pages chan<- fetched, spare <-chan []byte) {
	r.Kind = wire.KindScan
	for left, began := limit, time.Now(); ; {
		var buf []byte
		select {
		case buf = <-spare:
		case <-ctx.Done():
			return
		}

		r.Entries = pageLimit(ctx, began, uint64(left))
		resp, err := c.roundTrip(ctx, &r, buf[:0])
		count := 0
		following := []byte(nil)
		if err == nil {
			count, following, err = wire.MeasurePage(resp[1:], r.KeysOnly, r.Lower)
		}

		// The scan omits idempotency records, so they do not count toward the limit.
		if limit > 0 && len(following) > 0 {
			for p := wire.ReadPage(resp[1:], r.KeysOnly); p.Next(); {
				if ring.IsIdempotencyRecord(p.Key) {
					count--
				}
			}
		}

		select {
		case pages <- fetched{resp: resp, err: err}:
		case <-ctx.Done():
			return
		}

		if err != nil || len(following) == 0 {
			return
		}

		if limit > 0 {
			left -= count
			if left <= 0 {
				return
			}
		}

		r.Lower = skipRecords(following, false) // skips idempotency records; false: forward
		if isEmptyRange(r.Lower, r.Upper) {
			return
		}
	}
}
