package node

import (
	"context"
	"fmt"
	"time"

	"golang.org/x/sync/semaphore"

	"kvd/lsm/budget"
	"kvd/replication/internal/sender"
	"kvd/replication/wire"
)

// A read cannot reserve its memory in advance, because its size is unknown. It therefore begins as
// a lookup that stops at a large value, and reserves that value's size before it continues; see
// standalone.readMemory, cluster.storageWorkers.do and env.Env.Retain. The response is then added
// to the caller's budget.Lease, where it stays until the caller has sent it.

// ReserveResponse adds the response in out[len(dst):] to a lease, and returns out, or an error
// response if there is no memory for it. There are three cases:
//
//   - The request is not a read. Its response is always kept.
//   - The response to a read is larger than reservedAbove. The read has then had a reservation,
//     which the lease takes over.
//   - The response to a read is smaller. It is kept only if it fits.
func (n *Node) ReserveResponse(l *budget.Lease, kind wire.Kind, dst, out []byte,
	reservedAbove int) []byte {
	size := len(out) - len(dst)
	isRead := kind == wire.KindGet || kind == wire.KindRead || kind == wire.KindPage
	isKept := true
	switch {
	case !isRead:
		l.Add(size)
	case size > reservedAbove:
		isKept = n.takeOver(l, size)
	default:
		isKept = l.TryAdd(size)
	}

	if !isKept {
		n.options.Memory.CountRefusal()
		return wire.AppendError(dst, budget.ErrExhausted)
	}
	return out
}

// takeOver charges the lease l for a response whose read has had a reservation. It does not wait
// behind other requests for memory. On a cluster member, it always succeeds. A standalone node has
// released the reservation already, and any number of other reads may have used that memory since.
// There, takeOver fails if the whole budget is exceeded.
func (n *Node) takeOver(l *budget.Lease, size int) bool {
	l.Add(size)
	if l == nil || n.member != nil {
		return true
	}
	if m := n.options.Memory.Metrics(); m.UsedBytes > m.LimitBytes {
		l.Remove(size)
		return false
	}
	return true
}

const (
	// entryBytes is the memory of one write of a batch, apart from its key and value: in the
	// engine's batch, the memtable, the journal of changes, and the versions of its key.
	entryBytes = 256
	// requestCopies is how often the transport has reserved the size of a request.
	requestCopies = 3
)

// reserveEntries reserves the memory for the writes of a batch whose encoding has the given size.
// The transport knows only that size, and a write may take three bytes of it. The caller must close
// the account, which is nil if the batch needs none.
func (n *Node) reserveEntries(ctx context.Context, count, size int) (*budget.Account, error) {
	m := n.options.Memory
	if m == nil || count*entryBytes <= budget.SmallBytes {
		return nil, nil
	}

	// Large requests get three quarters of the budget, of which idle connections use some.
	available := m.Limit()/8*5 - int64(requestCopies*size)
	if limit := max(available/entryBytes, wire.MaxBatchWrites); int64(count) > limit {
		m.CountRefusal()
		return nil, fmt.Errorf("%w: the batch has %d writes, but the node's memory limits one of "+
			"this size to %d; send fewer at once, or raise --memory", wire.ErrTxnTooLarge, count,
			limit)
	}

	account := m.NewAccount(nil)
	if err := account.Reserve(ctx, int64(count)*entryBytes); err != nil {
		account.Close()
		return nil, err
	}
	return account, nil
}

// pageSlotBytes is the share of the budget for each page that a standalone node reads at a time. An
// iterator cannot tell the size of a value before it has read it.
const pageSlotBytes = 32 << 20

// newPageSlots returns the limit on concurrent pages, or nil if there is none.
func newPageSlots(m *budget.Memory) *semaphore.Weighted {
	if m == nil {
		return nil
	}
	return semaphore.NewWeighted(max(m.Limit()/pageSlotBytes, 1))
}

// page reads a page of a scan within the memory budget. If the page is full and the client has
// allowed it with sender.YieldingLimit, the response is delayed in favor of other requests.
func (n *Node) page(ctx context.Context, newIter iterFunc, r *wire.Request, dst []byte,
	op *wire.Op) ([]byte, error) {
	began := time.Now()
	isFull := false
	out, err := n.inPageSlot(ctx, dst, func() (out []byte, err error) {
		out, isFull, err = n.readPage(ctx, newIter, r, dst, op)
		return out, err
	})
	if isFull && r.Entries == sender.YieldingLimit {
		n.YieldPage(ctx, began, len(out)-len(dst))
	}
	return out, err
}

// inPageSlot calls read, which iterates over the store and appends to dst, within the budget.
func (n *Node) inPageSlot(ctx context.Context, dst []byte, read func() ([]byte, error)) ([]byte,
	error) {
	if n.pageSlots == nil {
		return read()
	}

	if !n.pageSlots.TryAcquire(1) {
		brief, cancel := context.WithTimeout(ctx, budget.MaxWait)
		defer cancel()
		if n.pageSlots.Acquire(brief, 1) != nil {
			n.options.Memory.CountRefusal()
			return dst, budget.ErrExhausted
		}
	}
	defer n.pageSlots.Release(1)

	out, err := read()
	if err == nil && !budget.LeaseOf(ctx).TryAdd(len(out)) {
		n.options.Memory.CountRefusal()
		return dst, budget.ErrExhausted
	}
	return out, err
}
