package budget

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"time"
)

// ErrExhausted means that the memory for a request was not available. Each protocol reports it as
// its retryable error, unless it is ErrTooLarge.
var ErrExhausted = errors.New("the node is short of memory")

// ErrTooLarge means that a request would not fit even if the node were idle, so its client must not
// be told to retry. It also matches ErrExhausted.
var ErrTooLarge = fmt.Errorf("%w", ErrExhausted)

// Account is the memory that one connection, or one request, holds. A nil *Account has no limit.
type Account struct {
	memory      *Memory
	hasPriority bool
	isLarge     atomic.Bool // held exceeds evictionExemptBytes; lets AwaitClient skip the lock

	// The remaining fields are guarded by memory.mu.
	held     int64
	user     string
	isClosed bool
	evict    func()        // disconnects the client; nil once it has been called
	awaited  int           // calls of AwaitClient without their Resume
	delay    time.Duration // how long the client has kept the node waiting; see delayLocked
	delayAt  time.Time     // when delay was computed
}

// NewAccount returns the account of a client. evict disconnects the client; it is called at most
// once, on its own goroutine, and may be nil. The caller must call Close.
func (m *Memory) NewAccount(evict func()) *Account {
	if m == nil {
		return nil
	}
	return &Account{memory: m, evict: evict}
}

// NewPriorityAccount returns an account that can use the reserve of the budget, for peers and for
// administration. The caller must call Close.
func (m *Memory) NewPriorityAccount() *Account {
	if m == nil {
		return nil
	}
	return &Account{memory: m, hasPriority: true}
}

// NewLoan returns an account for memory that is lent to something other than requests, such as idle
// connections. The levels in the package comment then apply to the rest of the budget. While a
// reservation lacks memory, recall is called repeatedly, each time on its own goroutine, and should
// release what it can. The caller must close the account before it takes another loan.
func (m *Memory) NewLoan(recall func()) *Account {
	if m == nil {
		return nil
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	m.loan = m.NewPriorityAccount()
	m.recall = recall
	return m.loan
}

// SetUser names the user to whose share the account belongs. The empty name has no share.
func (a *Account) SetUser(name string) {
	if a == nil {
		return
	}
	m := a.memory
	m.mu.Lock()
	defer m.mu.Unlock()
	held := a.held
	m.addLocked(a, -held)
	a.user = name
	m.addLocked(a, held)
}

// TryReserve reserves n bytes if that is possible without waiting. Otherwise it evicts the clients
// that have kept the node waiting for too long, so that a later attempt may succeed.
func (a *Account) TryReserve(n int64) bool {
	if a == nil || n <= 0 {
		return true
	}
	m := a.memory
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.tryReserveLocked(a, n) {
		return true
	}
	m.evictLocked(a, n)
	return false
}

// TrySpare reserves n bytes that the caller can do without, if half of the budget stays free.
func (a *Account) TrySpare(n int64) bool {
	if a == nil || n <= 0 {
		return true
	}
	m := a.memory
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.waiters.Len() == 0 && m.used+n <= m.fractionLocked(1, 2) && m.tryReserveLocked(a, n)
}

// Reserve reserves n bytes. It waits for at most MaxWait, or until ctx is done, and then fails with
// an error that matches ErrExhausted.
func (a *Account) Reserve(ctx context.Context, n int64) error { return a.reserve(ctx, n, 0) }

// Extend is Reserve for a request that holds some bytes of the account already, and keeps them
// while it waits. It does not wait long for memory that only this request could release.
func (a *Account) Extend(ctx context.Context, held, n int64) error {
	return a.reserve(ctx, n, held+n)
}

// reserve reserves n bytes for a request that then has the given total, which is 0 if unknown.
func (a *Account) reserve(ctx context.Context, n, total int64) error {
	if a.TryReserve(n) {
		return nil
	}

	m := a.memory
	m.mu.Lock()
	if level := m.levelLocked(a, n); max(n, total) > level {
		m.refused++
		m.mu.Unlock()
		return tooLarge(max(n, total), level)
	}

	w := &waiter{account: a, bytes: n, total: total, held: a.held, granted: make(chan struct{})}
	position := m.waiters.PushBack(w)
	m.grantLocked() // memory may have been released since TryReserve
	m.mu.Unlock()

	if m.await(ctx, w) {
		return nil
	}

	m.mu.Lock()
	defer m.mu.Unlock()
	select {
	case <-w.granted: // between the end of the wait and the lock
		return nil
	default:
	}

	m.waiters.Remove(position)
	m.refused++
	m.grantLocked() // w may have blocked those behind it
	return m.refusalLocked(a, n)
}

// refusalLocked returns the error for n more bytes that the account did not get: ErrTooLarge if a
// retry cannot help, and otherwise ErrExhausted.
//
// A request may hold memory up to its level (see the package comment). But even an idle node uses
// some memory for its connections, so a request that grows in small steps fails before it reaches
// that level, and would fail again on every retry. If other accounts hold at most 1/idleShare of
// the limit, the node therefore counts as idle, and what they hold is deducted from the level.
func (m *Memory) refusalLocked(a *Account, n int64) error {
	const idleShare = 8
	level := m.levelLocked(a, n)
	if others := m.used - a.held; others <= m.limit/idleShare {
		level -= others
	}
	if a.held+n > level {
		return tooLarge(a.held+n, level)
	}
	return ErrExhausted
}

// tooLarge returns the error for a request that would not fit even if the node were idle.
func tooLarge(needed, level int64) error {
	return fmt.Errorf("%w: the request needs %d MiB, but at most %d MiB are available for one "+
		"request; send less at once, or raise --memory", ErrTooLarge, needed>>20+1, level>>20)
}

// await reports whether w is granted in time. Meanwhile, it evicts the clients that become overdue.
func (m *Memory) await(ctx context.Context, w *waiter) bool {
	const checks = 8
	ticker := time.NewTicker(MaxWait / checks)
	defer ticker.Stop()

	for range checks {
		select {
		case <-w.granted:
			return true
		case <-ctx.Done():
			return false
		case <-ticker.C:
			m.mu.Lock()
			m.evictLocked(w.account, w.bytes)
			isHopeless := m.isHopelessLocked(w)
			w.held = w.account.held
			m.mu.Unlock()
			if isHopeless {
				return false
			}
		}
	}

	return false
}

// isHopelessLocked reports whether w is in its own way: it lacks memory that its own account holds,
// and the account has released none since the last check. A small request keeps waiting, because
// that memory then belongs to the other requests of its connection, which may only be slow.
func (m *Memory) isHopelessLocked(w *waiter) bool {
	a := w.account
	isLarge := w.total > m.levelLocked(a, w.bytes)/4
	return isLarge && a.held >= w.held && errors.Is(m.refusalLocked(a, w.bytes), ErrTooLarge)
}

// Charge adds n bytes that are allocated already and cannot be refused, such as the response to a
// write that has been applied. It can exceed the limit, which then delays other reservations.
func (a *Account) Charge(n int64) {
	if a == nil || n <= 0 {
		return
	}
	m := a.memory
	m.mu.Lock()
	defer m.mu.Unlock()
	if !a.isClosed {
		m.addLocked(a, n)
	}
}

// Release returns n bytes to the budget. After Close it does nothing.
func (a *Account) Release(n int64) {
	if a == nil || n <= 0 {
		return
	}
	m := a.memory
	m.mu.Lock()
	defer m.mu.Unlock()
	m.addLocked(a, -min(n, a.held))
	a.resetDelayLocked()
	m.grantLocked()
}

// Close releases all that the account holds. Further reservations fail.
func (a *Account) Close() {
	if a == nil {
		return
	}
	m := a.memory
	m.mu.Lock()
	defer m.mu.Unlock()
	a.isClosed = true
	m.addLocked(a, -a.held)
	m.grantLocked()
}

// Await is a period in which the node waits for a client to send or to read.
type Await struct{ account *Account }

// AwaitClient begins a read from the client or a write to it, during which the client can be
// evicted. These periods add up until the next Release or NoteProgress, so a client that sends
// or reads a few bytes at a time gains nothing. For an account that holds at most 32 KiB, the
// call costs one atomic load.
func (a *Account) AwaitClient() Await {
	if a == nil || !a.isLarge.Load() {
		return Await{}
	}
	a.memory.mu.Lock()
	defer a.memory.mu.Unlock()
	a.delayLocked(time.Now())
	a.awaited++
	return Await{a}
}

// ProgressBytes is how much a client must transfer within EvictAfter to count as making progress.
const ProgressBytes = 1 << 20

// NoteProgress restarts the time of AwaitClient. Call it for every ProgressBytes of a transfer, so
// that a client on a slow network can finish a large one.
func (a *Account) NoteProgress() {
	if a == nil {
		return
	}
	a.memory.mu.Lock()
	defer a.memory.mu.Unlock()
	a.resetDelayLocked()
}

// Resume ends the period.
func (w Await) Resume() {
	if w.account == nil {
		return
	}
	w.account.memory.mu.Lock()
	defer w.account.memory.mu.Unlock()
	w.account.delayLocked(time.Now())
	w.account.awaited--
}

// delayLocked returns how long the client has kept the node waiting. The delay shrinks again while
// the node does not wait, so the short waits of a fast client never add up to an eviction.
func (a *Account) delayLocked(now time.Time) time.Duration {
	elapsed := now.Sub(a.delayAt)
	if a.awaited > 0 {
		a.delay += elapsed
	} else {
		a.delay = max(a.delay-elapsed, 0)
	}
	a.delayAt = now
	return a.delay
}

func (a *Account) resetDelayLocked() {
	if a.awaited > 0 {
		a.delayAt = time.Now()
	}
	a.delay = 0
}
