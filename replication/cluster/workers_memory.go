package cluster

import (
	"context"
	"fmt"

	"golang.org/x/sync/semaphore"

	"kvd/lsm/budget"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// This file keeps the storage operations (Work) of a member within the node's memory budget; see
// package budget. Work that waits in a queue reserves the values that it holds. Work on large
// objects also takes a share of a semaphore while it runs, which limits how much of it runs at
// once.

const (
	// Work on large objects uses at most 1/largeWorkShare of the budget at a time.
	largeWorkShare = 4
	// workCopies is the number of copies of an object in memory while Work runs: in two blocks or
	// in the batch, in the result, and in a message.
	workCopies = 4
	// pendingBytes is the share of the budget for each request in flight.
	pendingBytes = 32 << 10
	// workBytes is the memory of a Work and its replica.Scratch.
	workBytes = 4 << 10
)

// maxPendingFor returns Config.MaxPending, the limit on requests in flight, for a budget, or 0 for
// the default. It is twice the limit of one connection of the native protocol, so that a single
// connection cannot exhaust it.
func maxPendingFor(m *budget.Memory) int { return int(min(m.Limit()/pendingBytes, 8192)) }

// workMemory bounds the memory of the Work that waits for a worker or for a sync. A request does
// not wait for its slowest replica, so the limits on requests do not bound what queues there.
type workMemory struct {
	self   ring.NodeID
	memory *budget.Memory
	queued *budget.Lease // the values of that Work, until it is done
	large  *semaphore.Weighted
	scans  *semaphore.Weighted // separate, because a scan may wait long for an object store
	limit  int64               // of large and of scans
}

func newWorkMemory(self ring.NodeID, m *budget.Memory) workMemory {
	limit := m.Limit() / largeWorkShare
	return workMemory{self: self, memory: m, queued: m.NewPriorityAccount().NewLease(),
		large: semaphore.NewWeighted(limit), scans: semaphore.NewWeighted(limit), limit: limit}
}

// weigh returns the share that Work on objects of the given size takes.
func (m *workMemory) weigh(size int) int64 { return min(workCopies*int64(size), m.limit) }

// admit reserves the values of a peer's write or of a Paxos Accept, and reports whether they fit.
// Other writes need no reservation. Until they are in the WAL, their request is in flight and holds
// their memory. Afterward, the buffer of the WAL limits those that await a sync.
func (m *workMemory) admit(w *replica.Work) bool {
	if w.For != env.ForPeerWrite && w.For != env.ForPaxos {
		return true
	}
	n := replica.PayloadBytes(w)
	if w.From == m.self {
		// The request has been admitted already. The charge makes the node refuse later ones.
		m.queued.Add(n)
	} else if !m.queued.TryAdd(n) {
		return false
	}
	replica.SetReserved(w, n)
	return true
}

// admitResult reserves the result of a read that must wait for a sync, and reports whether it fits.
func (m *workMemory) admitResult(w *replica.Work) bool {
	size, isRead := replica.ReadBytes(w)
	if !isRead {
		return true
	}
	m.finish(w)
	n := workBytes + 2*size // the result, and its copy in the response
	if !m.queued.TryAdd(n) {
		return false
	}
	replica.SetReserved(w, n)
	return true
}

// setRefused replaces the result of w with err.
func (m *workMemory) setRefused(w *replica.Work, err error) {
	m.memory.CountRefusal()
	w.Result = replica.Result{Err: err}
}

// finish releases what has been reserved for w, if anything.
func (m *workMemory) finish(w *replica.Work) {
	if n := replica.SetReserved(w, 0); n > 0 {
		m.queued.Remove(n)
	}
}

// wait returns when no Work on large objects runs.
func (m *workMemory) wait() {
	if m.large.Acquire(context.Background(), m.limit) == nil {
		m.large.Release(m.limit)
	}
}

// do executes w. Work on large objects that has to wait for its share of the memory
// gets a goroutine of its own, so that it does not delay small Work.
func (p *storageWorkers) do(w *replica.Work) {
	m := &p.memory
	// A limit of 0 means that the node has no budget.
	if m.limit == 0 {
		p.complete(w, p.replica.Do(w))
		return
	}

	// DoSmall executes w unless it has large objects, in which case it only returns their size.
	sync, size := replica.DoSmall(p.replica, w)
	if size == 0 {
		p.complete(w, sync)
		return
	}

	if w.For == env.ForPut && len(w.Others) > 0 && int64(size) > m.memory.Limit()/2 {
		p.refuse(w, fmt.Errorf("%w: the batch replaces %d MiB of values, but at most %d MiB are "+
			"available for one; write fewer keys at once, or raise --memory", wire.ErrTxnTooLarge,
			size>>20, m.memory.Limit()/2>>20))
		return
	}

	share := m.large
	weight := m.weigh(size)
	if w.For == env.ForScan {
		share = m.scans
	}

	run := func() {
		defer share.Release(weight)
		if replica.IsPastDeadline(w, p.clock.uptime()) {
			p.refuse(w, errQueuedTooLong)
			return
		}
		p.complete(w, p.replica.Do(w))
	}

	if share.TryAcquire(weight) {
		run()
		return
	}

	go func() {
		ctx, cancel := context.WithTimeout(p.loop.running, budget.MaxWait)
		defer cancel()
		if share.Acquire(ctx, weight) != nil {
			p.refuse(w, budget.ErrExhausted)
			return
		}
		run()
	}()
}

// refuse fails w, which has not been executed, for lack of memory.
func (p *storageWorkers) refuse(w *replica.Work, err error) {
	p.memory.setRefused(w, err)
	p.complete(w, false) // false: there is nothing to sync
}
