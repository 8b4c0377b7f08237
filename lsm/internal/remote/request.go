package remote

import (
	"context"
	"errors"
	"fmt"
	"io"
	"time"

	"kvd/lsm/kv"
	"kvd/lsm/tier"
)

// This file sends the requests of a [Cache] to the object store, and keeps readers from piling up
// behind a store that hangs. Two mechanisms do that:
//
//   - Each request needs a permit from a limiter, which bounds the requests in flight (limiter.go).
//   - The store counts as unresponsive once requests have gone without a response for
//     unresponsiveAfter. One request at a time, the probe, is then sent, and the other short
//     requests fail at once with errSkipped. The first response ends this state.

const (
	// RequestTimeout is how long a read may take before it fails with tier.ErrAway.
	RequestTimeout = 10 * time.Second
	// unresponsiveAfter is how long requests may go without any response before the store counts as
	// unresponsive.
	unresponsiveAfter = 2 * time.Second

	// refusalBackoff is how long a store that responds only with errors counts as unresponsive
	// after the last of them.
	refusalBackoff = 5 * time.Second
	// MinTransferRate is the slowest transfer, in bytes per second, that timeouts allow for in
	// addition to RequestTimeout.
	MinTransferRate = 256 << 10

	// Requests for chunks and bulk requests have separate limits, so a lookup never waits for the
	// bulk request of a compaction. Together they allow 128 requests and 56 MiB of buffers.
	maxChunksInFlight = 96
	maxBulkInFlight   = 32 // in units of BulkBytes
)

// request is one read from the store.
type request struct {
	name      string
	off, size int64
	// isLong marks a request that may take longer than unresponsiveAfter on a healthy store. It
	// counts against the store only if it fails.
	isLong bool
}

// Request reads from the store, bypassing the cache. A bulk request may take longer than
// unresponsiveAfter on a healthy store, so it counts against the store only if it fails.
func (c *Cache) Request(name string, p []byte, off int64, isBulk bool) error {
	limit := &c.chunkLimit
	if isBulk {
		limit = &c.bulkLimit
	}
	r := request{name: name, off: off, size: int64(len(p)), isLong: isBulk}
	return c.send(r, limit, func(data []byte) { copy(p, data) })
}

// send waits for a permit, reads from the store and, on success, calls consume with the data. The
// buffer is allocated only once the permit is granted, and the permit is held until both the store
// and consume are done with the buffer, or until it is written off because the store has recovered
// without completing the call. No caller holds one permit while it waits for another.
func (c *Cache) send(r request, limit *limiter, consume func(data []byte)) error {
	// A request that has timed out but still runs keeps its permit, which is then abandoned. If
	// such permits keep r from fitting, read one byte outside the limit. If the store responds,
	// they are written off, and no longer count. The limiter also calls this read a probe, but it
	// is separate from the probe of an unresponsive store in Cache.read.
	if limit.claimProbe(r.size) {
		_, _, err := c.read(request{name: r.name, off: r.off, size: min(r.size, 1)})
		if errors.Is(err, tier.ErrAway) {
			return err
		}
		limit.writeOff()
	}

	// A queued request gives up once the store is unresponsive and queueDeadline has passed. A
	// burst on a slow link can delay the first response beyond unresponsiveAfter. A request that
	// arrives while the store still counts as responsive therefore gets as much time in the queue
	// as it would have had in flight.
	queueDeadline := time.Now()
	if !c.isUnresponsive() {
		queueDeadline = queueDeadline.Add(RequestTimeout)
	}

	p := limit.enqueue(r.size)

	// A chunk request that has to queue counts as waiting for a response from now on. Long
	// requests may hold all permits, and then nothing else would reveal a hung store. A queue
	// of bulk requests reveals nothing, because it also moves slowly on a healthy store.
	if p.wasQueued && limit == &c.chunkLimit {
		c.waitingSince.CompareAndSwap(0, int64(time.Since(c.epoch)))
	}

	shouldGiveUp := func() bool {
		return p.isStuck() || (c.isUnresponsive() && !time.Now().Before(queueDeadline))
	}
	if err := c.await(p.granted, shouldGiveUp); err != nil {
		p.release()
		return err
	}

	// The store is unresponsive, and this request has already waited in the queue. If it were sent
	// as the probe, it would wait for a second timeout.
	if p.wasQueued && c.isUnresponsive() {
		p.release()
		return errSkipped
	}

	data, running, err := c.read(r)
	if running != nil {
		// The store has not returned, and still has the buffer.
		p.abandon()
		go func() {
			<-running
			p.release()
		}()
		return err
	}
	defer p.release()

	if err == nil {
		consume(data)
	}
	return err
}

// await waits until ready is closed. It fails when the DB closes or shouldGiveUp reports true, but
// has no deadline of its own: a long queue in front of a healthy store is not an outage.
func (c *Cache) await(ready <-chan struct{}, shouldGiveUp func() bool) error {
	for {
		select {
		case <-ready:
			return nil
		default:
		}

		if c.ctx.Err() != nil {
			return kv.ErrClosed
		}
		if shouldGiveUp() {
			return errSkipped
		}

		select {
		case <-ready:
		case <-c.ctx.Done():
		case <-time.After(unresponsiveAfter / 8):
		}
	}
}

// read sends r, unless the store is unresponsive and another request is probing it. It enforces the
// deadline even if the store ignores the context, as a directory on a hung file server does. If it
// gives up on the call, running delivers the eventual result.
func (c *Cache) read(r request) (data []byte, running <-chan error, err error) {
	began := int64(time.Since(c.epoch))
	switch {
	case c.ctx.Err() != nil:
		return nil, nil, kv.ErrClosed
	case r.isLong:
		// A long request is neither skipped nor timed here; see request.isLong.
	case c.isUnresponsive():
		if !c.probing.CompareAndSwap(false, true) {
			return nil, nil, errSkipped
		}
		defer c.probing.Store(false)
	default:
		c.waitingSince.CompareAndSwap(0, began)
	}

	timeout := RequestTimeout + time.Duration(r.size/MinTransferRate)*time.Second
	ctx, cancel := context.WithTimeout(c.ctx, timeout)
	defer cancel()

	c.Requests.Add(1)
	c.Fetched.Add(uint64(r.size))
	buffer := make([]byte, r.size)
	done := make(chan error, 1)
	go func() { done <- c.store.ReadAt(ctx, r.name, buffer, r.off) }()

	select {
	case err = <-done:
	case <-ctx.Done():
		running = done
		err = ctx.Err()
	}

	err = AsUnavailable(err)
	c.recordOutcome(began, err, ctx.Err() != nil)
	if err == nil {
		return buffer, nil, nil
	}

	c.RecordFailure()
	if c.ctx.Err() != nil {
		err = kv.ErrClosed
	}
	return nil, running, err
}

// RecordFailure counts a failed request, and signals Failed.
func (c *Cache) RecordFailure() {
	c.Failures.Add(1)
	select {
	case c.Failed <- struct{}{}:
	default:
	}
}

// recordOutcome updates the state from which isUnresponsive decides, after a request that started
// at began has ended with err. An error about the object itself, such as tier.ErrNotFound, counts
// as a response.
func (c *Cache) recordOutcome(began int64, err error, hasTimedOut bool) {
	now := int64(time.Since(c.epoch))
	switch isUnavailable := errors.Is(err, tier.ErrAway); {
	case !isUnavailable:
		c.waitingSince.Store(0)
		c.lastResponse.Store(now)
	case c.lastResponse.Load() < began:
		// The store has not responded since this request began. A long request is recorded only
		// here.
		c.waitingSince.CompareAndSwap(0, began)
	}

	c.refusedAt.Store(0)
	if err != nil && !hasTimedOut {
		c.refusedAt.Store(now)
	}
}

// isUnresponsive reports whether requests should fail fast. waitingSince is the start of the oldest
// request since the last response, or 0. refusedAt is the time of the last request if that failed
// without a timeout, and otherwise 0.
func (c *Cache) isUnresponsive() bool {
	since := c.waitingSince.Load()
	now := int64(time.Since(c.epoch))
	if refused := c.refusedAt.Load(); refused != 0 && now-refused >= int64(refusalBackoff) {
		// The next request will show whether the store has recovered.
		c.waitingSince.CompareAndSwap(since, 0)
		return false
	}
	return since != 0 && now-since >= int64(unresponsiveAfter)
}

// errSkipped is the error of a request that was not sent, because the store is unresponsive or hung
// requests hold the permits.
var errSkipped = fmt.Errorf("%w: request skipped because a recent request failed", tier.ErrAway)

// AsUnavailable wraps in tier.ErrAway every error that says nothing about the object itself.
// Whether the store is unreachable or refuses requests, for example because credentials have
// expired, a later request may succeed.
func AsUnavailable(err error) error {
	_, isCorrupt := errors.AsType[*kv.CorruptError](err)
	if err == nil || isCorrupt || errors.Is(err, tier.ErrAway) ||
		errors.Is(err, tier.ErrNotFound) || errors.Is(err, io.ErrUnexpectedEOF) {
		return err
	}
	return fmt.Errorf("%w: %w", tier.ErrAway, err)
}
