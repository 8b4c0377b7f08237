package txn

import (
	"cmp"
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"kvd/lsm/kv"
	"kvd/sstable"
)

// This file keeps frequent writes from starving a transaction that conflicts again and again. Such
// a transaction gets a [Priority] for its next attempt: a place in the queue of the [Arbiter]. A
// priority protects a set of keys, which means that later writers of those keys wait until the
// priority ends. It ends when the attempt does, or when its lease, a time limit, expires.
//
// [Retries] decides when an attempt gets priority, and which keys it protects. An ordinary write
// that meets a protected key joins the same queue, so that later transactions cannot starve it. Its
// place is a Priority too, but protects nothing. Package lsm drives both in txn_priority.go. A
// writer takes these steps:
//
//   - If the queue is empty (IsIdle), or no priority protects its keys (Blocking), it proceeds.
//   - Otherwise it takes a place (Enqueue), and waits for each priority ahead that blocks it
//     (Wait).
//   - It then gives up its place (Release).
//
// A priority is breached if it cannot promise that the ranges which its attempt has added with
// Protect are unchanged. That happens in two ways:
//
//   - A writer that is ahead in the queue, and so does not wait, writes to such a range.
//   - The attempt reads an unbounded range, which an ordinary priority declines to protect.
//
// If an attempt conflicts while its priority is breached but has not expired, all following
// attempts are strict. A strict priority waits until it is first in the queue, and also protects
// unbounded ranges, so it cannot be breached.

// Scope is the set of keys that others may not write during an attempt.
type Scope uint8

const (
	NoKeys       Scope = iota // the attempt has no priority
	PreviousKeys              // the keys that the previous attempt read
	CurrentKeys               // also each key that this attempt reads; see Priority.Protect
)

const (
	// MaxAttempts ends a transaction whose priority does not help it.
	MaxAttempts = 1000
	// maxExpired ends the priority of a transaction that keeps outlasting it, typically because it
	// waits for one of the writes that it blocks.
	maxExpired = 4

	// A lease lasts for the grace period plus leaseFactor times the duration of an attempt.
	defaultGrace = 100 * time.Millisecond
	leaseFactor  = 4
)

// Retries is the retry policy of one transaction. The zero value precedes the first attempt.
//
// The first two attempts are purely optimistic. The third has priority, which delays the writes of
// others to the keys that the previous attempt read. Later attempts also protect each key as they
// read it. See [Scope] and [Priority].
type Retries struct {
	Conflicts int // failed attempts so far
	// Reads, which is sorted, and Writes belong to the previous attempt.
	Reads  *ReadSet
	Writes Writes

	isStrict bool          // an attempt has conflicted after its protection was breached
	expired  int           // conflicts after the priority had expired
	took     time.Duration // duration of the last attempt without priority
}

// Scope returns the priority of the next attempt.
func (r *Retries) Scope() Scope {
	switch {
	case r.Conflicts < 2 || r.expired == maxExpired:
		return NoKeys
	case r.Conflicts == 2:
		return PreviousKeys
	}
	return CurrentKeys
}

// Conflict records a failed attempt, which lasted for took, and reports whether another one is
// allowed. p is the priority of that attempt, or nil, and has not been released.
func (r *Retries) Conflict(took time.Duration, p *Priority) bool {
	if r.Scope() == NoKeys {
		r.took = took
	}
	r.Conflicts++
	if p != nil && p.expired() {
		r.expired++
	} else if p != nil && p.breached.Load() {
		r.isStrict = true
	}
	return r.Conflicts < MaxAttempts
}

// lease returns how long the priority of the next attempt lasts. It doubles after each expiry.
func (r *Retries) lease(grace time.Duration) time.Duration {
	return (grace + leaseFactor*r.took) << r.expired
}

// Writes stands for the writes of a commit or an ingestion. It reports whether they include a key
// of the given read set, which must be sorted.
type Writes func(*ReadSet) bool

// WritesOf returns the writes of b, which must not change while they are in use.
func WritesOf(b *kv.Batch) Writes {
	record := kv.ContentOf(b).Record
	return func(r *ReadSet) bool { return r.writtenBy(record) }
}

// WritesOfTables returns writes of all keys within the bounds of the tables.
func WritesOfTables(tables []*sstable.Meta) Writes {
	return func(r *ReadSet) bool {
		return slices.ContainsFunc(tables, func(m *sstable.Meta) bool {
			keys, ranges := r.Between(m.Smallest.User, m.Largest.User)
			return len(keys)+len(ranges) > 0
		})
	}
}

// Arbiter keeps the transactions that have priority, and the writes that wait for them, in the
// order of their arrival. Each waits only for earlier ones, so none starves and there is no cycle.
// The zero value is ready for use.
//
// Priority is a lease rather than a lock, because its holder runs arbitrary code, which may wait
// for one of the writes that it blocks.
type Arbiter struct {
	Grace time.Duration // the shortest lease; tests replace the default

	length atomic.Int32 // of queue
	mu     sync.Mutex   // guards queue and the reads of its elements
	queue  []*Priority
}

// Priority is a place in the queue of an Arbiter. Writers behind it, and writers without a place,
// wait before they write the keys that it protects.
//
// Writers ahead of it do not wait, and so may breach it; see the top of this file.
type Priority struct {
	arbiter *Arbiter
	reads   []*ReadSet    // sorted; that of the previous attempt, then those of Protect
	writes  Writes        // what the holder is expected to write
	timer   *time.Timer   // ends the lease; nil until Acquire starts it
	ended   chan struct{} // closed when it is released or expires

	// isStrict is defined at the top of this file. Its price is that the holder waits for unrelated
	// transactions, and may block the writes to most of the database.
	isStrict bool
	breached atomic.Bool // a range that was passed to Protect may have been written since
}

// IsIdle reports whether the queue is empty. It is all that a commit pays in that case.
func (a *Arbiter) IsIdle() bool { return a.length.Load() == 0 }

// Enqueue returns the last place in the queue, which the caller must release.
func (a *Arbiter) Enqueue(writes Writes, reads ...*ReadSet) *Priority {
	p := &Priority{arbiter: a, reads: reads, writes: writes, ended: make(chan struct{})}
	a.mu.Lock()
	defer a.mu.Unlock()
	a.queue = append(a.queue, p)
	a.length.Add(1)
	return p
}

// Acquire waits for the priority of the next attempt of r, and starts its lease. If closed is
// closed first, Acquire returns kv.ErrClosed.
//
// It waits only for the earlier priorities with which the previous attempt would conflict. A strict
// priority waits until it is first, so that every writer respects it.
func (a *Arbiter) Acquire(ctx context.Context, closed <-chan struct{}, r *Retries) (
	*Priority, error,
) {
	p := a.Enqueue(r.Writes, r.Reads)
	p.isStrict = r.isStrict
	mustPrecede := func(q *Priority) bool {
		return p.isStrict || q.protects(p.writes) || p.protects(q.writes)
	}
	for q := a.nearest(p, mustPrecede); q != nil; q = a.nearest(p, mustPrecede) {
		if err := q.Wait(ctx, closed); err != nil {
			p.end()
			return nil, err
		}
	}

	p.timer = time.AfterFunc(r.lease(cmp.Or(a.Grace, defaultGrace)), p.end)
	return p, nil
}

// Blocking returns a priority that protects one of the given writes, and for which the writer must
// therefore wait. own is the writer's place in the queue, and only the priorities ahead of it
// count. If own is nil, all count. A nil result lets the writer proceed, which may breach the
// priorities behind own.
func (a *Arbiter) Blocking(writes Writes, own *Priority) *Priority {
	a.mu.Lock()
	defer a.mu.Unlock()

	if q := a.nearestLocked(own, func(q *Priority) bool { return q.protects(writes) }); q != nil {
		return q
	}

	// The writes go ahead. They breach each priority whose Protect has added one of their keys.
	for _, q := range a.queue {
		if q != own && len(q.reads) > 1 && slices.ContainsFunc(q.reads[1:], writes) {
			q.breached.Store(true)
		}
	}
	return nil
}

// nearest returns the last match among those ahead of own, or among all if own is not in the queue.
func (a *Arbiter) nearest(own *Priority, matches func(*Priority) bool) *Priority {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.nearestLocked(own, matches)
}

func (a *Arbiter) nearestLocked(own *Priority, matches func(*Priority) bool) *Priority {
	ahead := a.queue
	if i := slices.Index(ahead, own); i >= 0 {
		ahead = ahead[:i]
	}
	for _, q := range slices.Backward(ahead) {
		if matches(q) {
			return q
		}
	}
	return nil
}

// protects reports whether writes include a key that p protects.
func (p *Priority) protects(writes Writes) bool { return slices.ContainsFunc(p.reads, writes) }

// Protect adds a copy of [lower, upper) to the protected keys. If a bound is empty, the range may
// be most of the database, and only a strict priority protects it.
func (p *Priority) Protect(lower, upper []byte) {
	if !p.isStrict && (len(lower) == 0 || len(upper) == 0) {
		p.breached.Store(true)
		return
	}

	added := new(ReadSet)
	added.addRange(lower, upper)

	p.arbiter.mu.Lock()
	defer p.arbiter.mu.Unlock()

	// Merging sets of similar size keeps their number logarithmic. The first set belongs to the
	// previous attempt, and must not be changed.
	for n := len(p.reads); n > 1 && p.reads[n-1].size <= 2*added.size; n-- {
		added.Ranges = append(added.Ranges, p.reads[n-1].Ranges...)
		added.size += p.reads[n-1].size
		p.reads = p.reads[:n-1]
	}
	added.Sort()
	p.reads = append(p.reads, added)
}

// Wait returns nil when p has been released or has expired.
func (p *Priority) Wait(ctx context.Context, closed <-chan struct{}) error {
	select {
	case <-p.ended:
		return nil
	case <-ctx.Done():
		return ctx.Err()
	case <-closed:
		return kv.ErrClosed
	}
}

// Holds reports whether p has blocked all writes to the ranges that were passed to Protect. If so,
// everything that the attempt has read is still current, and the transaction may move its snapshot
// forward to avoid a conflict.
func (p *Priority) Holds() bool { return !p.expired() && !p.breached.Load() }

// expired reports whether p, which has not been released, has expired.
func (p *Priority) expired() bool {
	select {
	case <-p.ended:
		return true
	default:
		return false
	}
}

// Release gives up p, unless it has expired.
func (p *Priority) Release() {
	if p.timer == nil || p.timer.Stop() {
		p.end()
	}
}

func (p *Priority) end() {
	a := p.arbiter
	a.mu.Lock()
	defer a.mu.Unlock()
	close(p.ended) // before any write can pass p
	a.queue = slices.DeleteFunc(a.queue, func(q *Priority) bool { return q == p })
	a.length.Add(-1)
}
