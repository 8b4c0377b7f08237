package env

import (
	"fmt"
	"sync"
	"sync/atomic"

	"kvd/lsm/budget"
	"kvd/replication/internal/linear/attempt"
	"kvd/replication/wire"
)

// This file charges the large objects and responses of requests in flight to the node's memory
// budget. A request accumulates reservations with Retain. They are released together, after its
// response has been delivered. A request whose data does not fit gets an error.

// SmallBytes is the largest object or response that a request holds without a reservation.
// Config.MaxPending bounds the sum of those.
const SmallBytes = budget.FreeBytes

// retention is the memory of the large objects that requests in flight hold.
type retention struct {
	memory *budget.Memory // nil means no limit
	count  atomic.Int64   // len(held); lets a response skip the lock

	mu   sync.Mutex
	held map[Origin]*retained
}

type retained struct {
	account *budget.Account
	bytes   int
}

// UseMemory sets the budget of all shards. It must be called before the first step.
func (e *Env) UseMemory(m *budget.Memory) {
	e.shared.retention.memory = m
	e.shared.retention.held = map[Origin]*retained{}
}

// Retain reserves n more bytes until the response to a request has been delivered. The request must
// not have its response yet. If Retain returns false, the caller must drop the data.
func (e *Env) Retain(o Origin, n int) bool {
	if n <= SmallBytes || e.shared.retention.memory == nil {
		return true
	}
	return e.shared.retention.reserve(o, func(int) int { return n })
}

// Retained returns the account of what Retain has reserved for a request, or nil.
func (e *Env) Retained(o Origin) *budget.Account {
	r := &e.shared.retention
	r.mu.Lock()
	defer r.mu.Unlock()
	if h := r.held[o]; h != nil {
		return h.account
	}
	return nil
}

// ExceedsShare reports whether n bytes are more than half of the budget. If Retain has failed for
// a request of that size, a retry would fail too, because the reads and messages that bring its
// data need much of the rest.
func (e *Env) ExceedsShare(n int) bool { return int64(n) > e.shared.retention.memory.Limit()/2 }

// reserve adds to the reservation of a request, and reports whether the budget allows that. The
// function missing computes the bytes to add from those that the request holds already.
func (r *retention) reserve(o Origin, missing func(held int) int) bool {
	r.mu.Lock()
	defer r.mu.Unlock()

	h := r.held[o]
	if h == nil {
		// The data is in memory already, so it must not wait in line behind new large requests.
		h = &retained{account: r.memory.NewPriorityAccount()}
		r.held[o] = h
		r.count.Add(1)
	}

	n := max(missing(h.bytes), 0)
	// Reads may fill only 13/16 of the budget, which leaves memory for small requests. A write has
	// been admitted with its own reservation.
	m := r.memory.Metrics()
	isOverShare := !o.IsWrite && !o.IsAdmin && n > 0 && m.UsedBytes+int64(n) > m.LimitBytes/16*13
	if isOverShare || !h.account.TryReserve(int64(n)) {
		r.memory.CountRefusal()
		return false
	}
	h.bytes += n
	return true
}

// fitResponse returns the response to a request if there is memory for it, and an error otherwise.
// It passes the request's reservation to the output, which releases it after the delivery.
func (e *Env) fitResponse(o Origin, response []byte) []byte {
	r := &e.shared.retention
	size := len(response)
	if r.memory == nil || (size <= SmallBytes && r.count.Load() == 0) {
		return response
	}

	if size > SmallBytes && !r.reserve(o, func(held int) int { return size - held }) {
		err := budget.ErrExhausted
		// The write has been applied, so its client must not be told that it had no effect.
		if o.IsWrite && attempt.StatusOf(response) == wire.StatusOK {
			err = errResponseDropped
		}
		response = wire.AppendError(nil, err)
	}

	r.mu.Lock()
	defer r.mu.Unlock()

	if h := r.held[o]; h != nil {
		e.accounts = append(e.accounts, h.account)
		delete(r.held, o)
		r.count.Add(-1)
	}
	return response
}

var errResponseDropped = fmt.Errorf("%w: the node has no memory for the response",
	wire.ErrInDoubt)
