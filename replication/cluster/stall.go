package cluster

import (
	"fmt"
	"time"

	"kvd/replication/internal/member/replica"
	"kvd/replication/wire"
)

// This file keeps a slow or hanging disk from stopping a member. A Work is a storage operation,
// which normally waits in a queue for a worker; see step.go.

// maxOverflowWait is how long the source of a Work is held up while the workers' queue is full.
const maxOverflowWait = 100 * time.Millisecond

// doOverflow executes w when the workers' queue is full. The caller waits, which applies
// backpressure, but not for a disk that hangs: it may be the goroutine that gossips or enforces
// deadlines. Once the stall is detected, Replica.TryDo refuses further work.
func (c *Cluster) doOverflow(w *replica.Work) {
	done := make(chan struct{})
	go func() {
		c.do(w)
		close(done)
	}()
	select {
	case <-done:
	case <-time.After(maxOverflowWait):
		c.replica.CheckDisk()
	}
}

var errQueuedTooLong = fmt.Errorf("%w: the deadline passed while the request waited for the disk",
	wire.ErrOverloaded)

// doUnlessLate executes Work that has waited in a queue, unless its request has timed out.
func (c *Cluster) doUnlessLate(w *replica.Work) {
	if !replica.IsPastDeadline(w, time.Since(c.born)) {
		c.do(w)
		return
	}
	w.Result = replica.Result{Err: errQueuedTooLong}
	c.complete(w, false) // false: there is nothing to sync
}
