package txn

import (
	"cmp"
	"context"
	"sync"
	"sync/atomic"
	"time"

	"kvd/lsm/kv"
)

// Scope is the set of keys that other transactions may not write during an attempt.
type Scope uint8

const (
	NoKeys   Scope = iota // the attempt has no priority
	ReadKeys              // the keys that the previous attempt read
	AllKeys               // for a transaction that reads different keys in every attempt
)

const (
	// MaxAttempts ends a transaction that keeps conflicting with writes outside transactions, which
	// ignore priority. Such a write may come from the transaction's own function.
	MaxAttempts = 1000
	// maxExpired ends a transaction that keeps outlasting its priority, typically because it waits
	// for a nested transaction that conflicts with it.
	maxExpired = 4

	defaultGrace = 100 * time.Millisecond
	leaseFactor  = 4
)

// Retries is the retry policy of one transaction. The zero value precedes the first attempt.
type Retries struct {
	Conflicts int
	expired   int           // conflicts after the priority had expired
	took      time.Duration // by the last attempt without priority
}

// Scope returns the priority of the next attempt. If even AllKeys ends in a conflict, the cause was
// not a transaction, so the cycle restarts instead of continuing to block other transactions.
func (r *Retries) Scope() Scope {
	return [...]Scope{NoKeys, NoKeys, ReadKeys, AllKeys}[r.Conflicts%4]
}

// Conflict records a failed attempt and reports whether another one is allowed.
func (r *Retries) Conflict(took time.Duration, expired bool) bool {
	if r.Scope() == NoKeys {
		r.took = took
	}
	if r.Conflicts++; expired {
		r.expired++
	}
	return r.Conflicts < MaxAttempts && r.expired < maxExpired
}

// lease returns how long the priority of the next attempt lasts.
func (r *Retries) lease(grace time.Duration) time.Duration {
	return (grace + leaseFactor*r.took) << r.expired
}

// Arbiter grants priority to one transaction at a time, in the order of the requests. The zero
// value is ready for use.
//
// Priority is a lease rather than a lock, because its holder runs arbitrary code, which may wait
// for one of the transactions that it blocks. Serializability never depends on it.
type Arbiter struct {
	Grace time.Duration // the shortest lease; tests replace the default

	once    sync.Once
	token   chan struct{} // full while a transaction has priority
	current atomic.Pointer[Priority]
}

// Priority makes other transactions wait before they write the keys that it protects.
type Priority struct {
	arbiter *Arbiter
	reads   *ReadSet // nil protects all keys
	timer   *time.Timer
	ended   chan struct{}
}

// Acquire waits for the priority of the next attempt of r. reads is the sorted read set of the
// previous attempt, and must not change afterward. If closed is closed first, Acquire returns
// kv.ErrClosed.
func (a *Arbiter) Acquire(ctx context.Context, closed <-chan struct{}, r *Retries, reads *ReadSet) (
	*Priority, error,
) {
	a.once.Do(func() { a.token = make(chan struct{}, 1) })
	select {
	case a.token <- struct{}{}:
	case <-ctx.Done():
		return nil, ctx.Err()
	case <-closed:
		return nil, kv.ErrClosed
	}
	p := &Priority{arbiter: a, ended: make(chan struct{})}
	if r.Scope() == ReadKeys {
		p.reads = reads
	}
	a.current.Store(p)
	p.timer = time.AfterFunc(r.lease(cmp.Or(a.Grace, defaultGrace)), p.end)
	return p, nil
}

// Blocking returns the priority that forbids the commit of b, or nil. own is the priority of the
// committing transaction, or nil.
func (a *Arbiter) Blocking(b *kv.Batch, own *Priority) *Priority {
	if p := a.current.Load(); p != nil && p != own && (p.reads == nil || p.reads.WrittenBy(b)) {
		return p
	}
	return nil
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

// Expired reports whether p, which has not been released, has expired.
func (p *Priority) Expired() bool { return p.arbiter.current.Load() != p }

// Release gives up p, unless it has expired.
func (p *Priority) Release() {
	if p.timer.Stop() {
		p.end()
	}
}

func (p *Priority) end() {
	p.arbiter.current.Store(nil)
	close(p.ended)
	<-p.arbiter.token
}
