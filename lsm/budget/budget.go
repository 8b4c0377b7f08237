// Package budget bounds the memory that a node uses for requests and responses, summed over all
// protocols. The package is not part of the stable API; applications set server.Config.Memory.
//
// Each connection has an [Account], and reserves bytes before it allocates them. A reservation is
// granted while the total stays below a level that depends on its priority:
//
//	1/2 of the limit   optional growth, such as a longer queue of responses ([Account.TrySpare])
//	3/4                large requests and responses
//	7/8                accounts that hold at most [SmallBytes]
//	the whole limit    peers and administration ([Memory.NewPriorityAccount])
//
// Large requests therefore never block small ones, and clients never block the cluster. One user's
// connections together get at most half of the limit. When memory is short, a client that holds
// much of it and has kept the node waiting for [EvictAfter] is disconnected.
//
// A nil *Memory has no limit, and its accounts are nil. All methods accept a nil receiver and are
// safe for concurrent use.
package budget

import (
	"container/list"
	"sync"
	"time"
)

const (
	// SmallBytes is the most that an account can hold with the priority of small requests.
	SmallBytes = 256 << 10
	// MaxWait is how long [Account.Reserve] waits for memory.
	MaxWait = 2 * time.Second
	// EvictAfter is how long a client can keep the node waiting while others lack memory.
	EvictAfter = 5 * time.Second

	// evictionExemptBytes is the most that an account can hold without the risk of eviction.
	evictionExemptBytes = 32 << 10
)

// Memory is the budget of one node.
type Memory struct {
	limit int64

	mu      sync.Mutex
	used    int64
	loan    *Account              // memory lent for other purposes (see NewLoan); nil if none is
	recall  func()                // asks the borrower to return the loan
	byUser  map[string]int64      // held bytes of each named user that holds any
	large   map[*Account]struct{} // eviction candidates: those above evictionExemptBytes
	waiters list.List             // of *waiter, oldest first
	scanned time.Time             // time of the last search for clients to evict
	refused uint64                // see Metrics
	evicted uint64
}

// waiter is a call of Reserve that waits for memory.
type waiter struct {
	account *Account
	bytes   int64
	total   int64 // what its request needs in all, or 0 if that is unknown; see Account.Extend
	held    int64 // by the account, at the last check
	granted chan struct{}
}

// NewMemory returns a budget of limit bytes.
func NewMemory(limit int64) *Memory {
	return &Memory{limit: limit, byUser: map[string]int64{}, large: map[*Account]struct{}{}}
}

// Metrics describes a budget.
type Metrics struct {
	LimitBytes int64  `json:"limit_bytes"`
	UsedBytes  int64  `json:"used_bytes"`
	Waiting    int    `json:"waiting"` // reservations that wait for memory
	Refused    uint64 `json:"refused"` // requests that were refused for lack of memory
	Evicted    uint64 `json:"evicted"` // slow clients that were disconnected
}

// Metrics returns the current use and the counters.
func (m *Memory) Metrics() Metrics {
	if m == nil {
		return Metrics{}
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	return Metrics{LimitBytes: m.limit, UsedBytes: m.used, Waiting: m.waiters.Len(),
		Refused: m.refused, Evicted: m.evicted}
}

// Limit returns the size of the budget, or 0 if there is no limit.
func (m *Memory) Limit() int64 {
	if m == nil {
		return 0
	}
	return m.limit
}

// CountRefusal records a request that was refused after a failed TryReserve. Reserve counts its own
// failures.
func (m *Memory) CountRefusal() {
	if m == nil {
		return
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	m.refused++
}

// levelLocked returns the total up to which a may reserve n more bytes.
func (m *Memory) levelLocked(a *Account, n int64) int64 {
	switch {
	case a.hasPriority:
		return m.limit
	case a.held+n <= SmallBytes:
		return m.fractionLocked(7, 8)
	}
	return m.fractionLocked(3, 4)
}

// fractionLocked returns a level as a value of m.used: the loan (see NewLoan), plus the given
// fraction of the rest of the limit.
func (m *Memory) fractionLocked(numerator, denominator int64) int64 {
	var lent int64
	if m.loan != nil {
		lent = m.loan.held
	}
	return lent + (m.limit-lent)/denominator*numerator
}

// exceedsShareLocked reports whether n more bytes would give a's user more than half of the limit.
// A single connection may exceed that share, so that a user's largest request still fits.
func (m *Memory) exceedsShareLocked(a *Account, n int64) bool {
	total := m.byUser[a.user]
	hasOtherConnections := total > a.held
	isLarge := a.held+n > SmallBytes
	return hasOtherConnections && isLarge && total+n > m.limit/2
}

// mustQueueLocked reports whether a reservation must wait for its turn. Only new large requests do,
// which are those that take their account beyond SmallBytes. An account that is already beyond it
// goes first, because it releases its memory when it ends.
func (m *Memory) mustQueueLocked(a *Account, n int64) bool {
	return !a.hasPriority && a.held <= SmallBytes && a.held+n > SmallBytes
}

// isQueueEmptyLocked reports whether no new large request waits for its turn.
func (m *Memory) isQueueEmptyLocked() bool {
	for e := m.waiters.Front(); e != nil; e = e.Next() {
		w := e.Value.(*waiter)
		if m.mustQueueLocked(w.account, w.bytes) && !m.exceedsShareLocked(w.account, w.bytes) {
			return false
		}
	}
	return true
}

func (m *Memory) tryReserveLocked(a *Account, n int64) bool {
	if a.isClosed || m.used+n > m.levelLocked(a, n) || m.exceedsShareLocked(a, n) {
		return false
	}
	if m.mustQueueLocked(a, n) && !m.isQueueEmptyLocked() {
		return false
	}
	m.addLocked(a, n)
	return true
}

// addLocked changes what a holds by n bytes.
func (m *Memory) addLocked(a *Account, n int64) {
	wasLarge := a.held > evictionExemptBytes
	a.held += n
	m.used += n
	if a.user != "" {
		m.byUser[a.user] += n
		if m.byUser[a.user] == 0 {
			delete(m.byUser, a.user)
		}
	}

	isLarge := a.held > evictionExemptBytes
	if isLarge == wasLarge {
		return
	}

	a.isLarge.Store(isLarge)
	if isLarge {
		m.large[a] = struct{}{}
	} else {
		delete(m.large, a)
	}
}

// grantLocked serves the waiters that fit. New large requests are served in order, so that smaller
// ones cannot starve a larger one.
func (m *Memory) grantLocked() {
	isBlocked := false // an earlier large request does not fit
	var next *list.Element
	for e := m.waiters.Front(); e != nil; e = next {
		next = e.Next()
		w := e.Value.(*waiter)
		mustQueue := m.mustQueueLocked(w.account, w.bytes)
		switch {
		case w.account.isClosed, mustQueue && isBlocked, m.exceedsShareLocked(w.account, w.bytes):
			// Free memory would not help this waiter, so it does not block those behind it.
		case m.used+w.bytes > m.levelLocked(w.account, w.bytes):
			isBlocked = isBlocked || mustQueue
		default:
			m.addLocked(w.account, w.bytes)
			m.waiters.Remove(e)
			close(w.granted)
		}
	}
}

// evictLocked makes room after the account needy has failed to reserve n bytes. It disconnects the
// clients that hold much memory and have kept the node waiting for too long, and recalls the loan
// (see NewLoan). It does nothing if the reservation could not succeed even then.
func (m *Memory) evictLocked(needy *Account, n int64) {
	if level := m.levelLocked(needy, n); needy.held+n > level || needy.isClosed {
		return
	}

	now := time.Now()
	const scanInterval = EvictAfter / 50
	if now.Sub(m.scanned) < scanInterval {
		return
	}

	m.scanned = now
	if m.loan != nil && m.loan.held > 0 {
		go m.recall()
	}

	for a := range m.large {
		// The node must be waiting for this client right now; see Account.AwaitClient.
		if a.evict != nil && a.awaited > 0 && a.delayLocked(now) >= EvictAfter {
			go a.evict() // it may take locks that are held while memory is released
			a.evict = nil
			m.evicted++
		}
	}
}
