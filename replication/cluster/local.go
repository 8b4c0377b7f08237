package cluster

import (
	"context"
	"sync"

	"kvd/lsm/budget"
	"kvd/replication/wire"
)

// LocalCaller is a Caller that invokes this node directly, without a network.
type LocalCaller struct{ Cluster *Cluster }

func (l LocalCaller) Call(ctx context.Context, req, dst []byte) ([]byte, error) {
	if out, ok := l.Cluster.TryCall(req, dst); ok {
		lease := budget.LeaseOf(ctx)
		return l.Cluster.node.ReserveResponse(lease, wire.KindRead, dst, out, len(out)), nil
	}
	m := l.Cluster.localMemory
	if n := m.weigh(ctx, req); n > 0 {
		m.add(n)
		defer m.add(-n)
	}
	return l.Cluster.Call(ctx, req, dst)
}

func (LocalCaller) Close() error { return nil }

const (
	// smallLocalBytes is the largest request that needs no reservation; see pendingBytes.
	smallLocalBytes = 1 << 10
	// localKeyBytes is the memory for each key of a decoded transaction or batch and its result.
	localKeyBytes = 512
	// localCopies is how often a request is in memory: encoded, in messages, and in the batch.
	localCopies = 7
	// localFreeShare is the inverse of the share of the budget that localMemory does not charge.
	localFreeShare = 16
)

// localMemory charges the node's memory budget for the requests that the node sends to itself,
// which no transport has admitted.
//
// Such a request never waits and is never refused, because its caller may hold the memory that it
// would wait for. The charge delays new requests of clients instead. One request alone is never
// charged, so that the largest command that a front end admits keeps the memory for its responses.
type localMemory struct {
	account *budget.Account
	free    int64 // the part of used that is not charged; 0 without a budget

	mu   sync.Mutex
	used int64
}

func newLocalMemory(m *budget.Memory) *localMemory {
	return &localMemory{account: m.NewPriorityAccount(), free: m.Limit() / localFreeShare}
}

// weigh returns the memory of req that its caller has not reserved. A caller with a lease (its own
// reservation in the budget) is a front end, such as that for Redis. It reserves the copies of its
// values, but not the state for each key.
func (m *localMemory) weigh(ctx context.Context, req []byte) int64 {
	if len(req) <= smallLocalBytes || m.free == 0 {
		return 0
	}
	n := localKeyBytes * int64(countKeys(req))
	if budget.LeaseOf(ctx) == nil {
		n += localCopies * int64(len(req))
	}
	return min(n, m.free)
}

// countKeys returns the number of keys in a valid transaction or batch, and otherwise 0.
func countKeys(req []byte) int {
	if kind := wire.Kind(req[0]); kind != wire.KindTransact && kind != wire.KindBatch {
		return 0
	}
	switch op, err := wire.DecodeOp(req); {
	case err != nil:
		return 0
	case op.Txn != nil:
		return len(op.Txn.Checks) + len(op.Txn.Reads) + len(op.Txn.Writes)
	default:
		return 1 + len(op.Others)
	}
}

// add changes the memory in use by n bytes.
func (m *localMemory) add(n int64) {
	m.mu.Lock()
	defer m.mu.Unlock()
	before := max(m.used, m.free)
	m.used += n
	if change := max(m.used, m.free) - before; change > 0 {
		m.account.Charge(change)
	} else {
		m.account.Release(-change)
	}
}
