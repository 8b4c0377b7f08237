package budget

import (
	"context"
	"sync"
	"sync/atomic"
)

const (
	// FreeBytes is how much a Lease holds before it uses its account. It belongs to the fixed cost
	// of a connection, and lets every client make small requests however short memory is.
	FreeBytes = 16 << 10
	// A Lease reserves slack for later additions: as many bytes as it holds, within these bounds.
	minSlackBytes = 16 << 10
	maxSlackBytes = 128 << 10
)

// Lease counts many small amounts against an account. It reserves them in chunks, so most calls
// cost one atomic addition. The zero Lease and a nil *Lease have no limit. All methods except Reset
// are safe for concurrent use.
type Lease struct {
	account  *Account
	used     atomic.Int64
	reserved atomic.Int64 // from account; written under mu
	mu       sync.Mutex
}

// NewLease returns an empty lease of a.
func (a *Account) NewLease() *Lease {
	if a == nil {
		return nil
	}
	return &Lease{account: a}
}

// Fork returns an empty lease of the same account, for bytes that are released sooner than l.
func (l *Lease) Fork() *Lease {
	if l == nil {
		return nil
	}
	return l.account.NewLease()
}

// Reset releases l, and makes it a lease of a.
func (l *Lease) Reset(a *Account) {
	l.Release()
	l.account = a
}

// TryAdd adds n bytes if that is possible without waiting.
func (l *Lease) TryAdd(n int) bool {
	if l == nil || l.used.Add(int64(n)) <= FreeBytes+l.reserved.Load() {
		return true
	}

	l.mu.Lock()
	defer l.mu.Unlock()
	missing := l.missingLocked()
	if !l.account.TryReserve(missing) {
		l.used.Add(-int64(n))
		return false
	}
	l.reserved.Add(missing)
	return true
}

// Refusal returns the error for a call of TryAdd(n) that has just failed. It matches ErrExhausted,
// and also ErrTooLarge if the call would have failed on an idle node.
func (l *Lease) Refusal(n int) error {
	missing := reservationFor(l.used.Load()+int64(n)) - l.reserved.Load()
	m := l.account.memory
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.refusalLocked(l.account, missing)
}

// Add adds n bytes that cannot be refused; see [Account.Charge].
func (l *Lease) Add(n int) {
	if l == nil || l.used.Add(int64(n)) <= FreeBytes+l.reserved.Load() {
		return
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	missing := l.missingLocked()
	l.account.Charge(missing)
	l.reserved.Add(missing)
}

// missingLocked returns the bytes to reserve next.
func (l *Lease) missingLocked() int64 {
	used := l.used.Load()
	reserved := l.reserved.Load()
	if used <= FreeBytes+reserved {
		return 0
	}
	return reservationFor(used) - reserved
}

// reservationFor returns how much a lease reserves when it holds used bytes: the part above
// FreeBytes, plus some slack for the next additions.
func reservationFor(used int64) int64 {
	if used <= 0 {
		return 0
	}
	return used - FreeBytes + min(max(used, minSlackBytes), maxSlackBytes)
}

// Remove removes n bytes that have been added.
func (l *Lease) Remove(n int) {
	if l == nil {
		return
	}
	used := l.used.Add(-int64(n))
	reserved := l.reserved.Load()

	// Some excess stays reserved, so that small changes need no lock. An empty lease keeps none.
	if reserved == 0 || (used > 0 && reserved <= reservationFor(used)+maxSlackBytes) {
		return
	}

	l.mu.Lock()
	defer l.mu.Unlock()
	surplus := max(l.reserved.Load()-reservationFor(l.used.Load()), 0)
	l.reserved.Add(-surplus)
	l.account.Release(surplus)
}

// IsEmpty reports whether l holds no bytes.
func (l *Lease) IsEmpty() bool { return l == nil || l.used.Load() == 0 }

// Release removes all bytes. The lease can be used again.
func (l *Lease) Release() {
	if !l.IsEmpty() {
		l.Remove(int(l.used.Load()))
	}
}

type leaseKey struct{}

// WithLease returns a context for requests to a node in the same process. The node adds its
// responses to l, and refuses a read whose response does not fit. The caller releases l when it has
// sent or discarded the results.
func WithLease(ctx context.Context, l *Lease) context.Context {
	if l == nil {
		return ctx
	}
	return context.WithValue(ctx, leaseKey{}, l)
}

// LeaseOf returns the lease of ctx, or nil.
func LeaseOf(ctx context.Context) *Lease {
	l, _ := ctx.Value(leaseKey{}).(*Lease)
	return l
}

// IsLeaseKey reports whether LeaseOf asks for key. It lets a custom context carry a lease.
func IsLeaseKey(key any) bool { return key == leaseKey{} }
