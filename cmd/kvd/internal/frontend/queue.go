package frontend

import (
	"runtime"
	"sync"
)

// Queue gathers the requests of all connections, so that they reach a store as one batch. They then
// share the work of the node's replication core, the packets to other nodes, and the syncs.
type Queue[R any] struct {
	mu       sync.Mutex
	requests []*R
	unused   []*R // an empty buffer, or nil
}

// Add queues a request, and reports whether the queue was empty. If it was, the caller must arrange
// for a call of Submit or Gather. Otherwise the caller that added the first request does so.
func (q *Queue[R]) Add(r *R) (isFirst bool) {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.requests = append(q.requests, r)
	return len(q.requests) == 1
}

// Submit starts all queued requests. It does not block, and concurrent calls process their batches
// in parallel.
func (q *Queue[R]) Submit(start func([]*R)) {
	q.mu.Lock()
	requests := q.requests
	q.requests = q.unused
	q.unused = nil
	q.mu.Unlock()
	if len(requests) > 0 {
		start(requests)
	}
	clear(requests)
	q.mu.Lock()
	q.unused = requests[:0]
	q.mu.Unlock()
}

// Gather is Submit for a connection that has its own goroutine. It first lets the other connections
// that have input add their requests.
func (q *Queue[R]) Gather(start func([]*R)) {
	runtime.Gosched()
	q.Submit(start)
}
