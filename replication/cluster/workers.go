package cluster

import (
	"context"
	"fmt"
	"time"

	"kvd/lsm/budget"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/wire"
)

const (
	workQueue = 8192
	workers   = 16 // goroutines for blocking Work, so that disk reads overlap
	// bulkWorkers execute bulk Work, so that it does not delay small operations.
	bulkWorkers = 4
)

// enqueue hands w to the workers. If their queue is full, the caller waits for w, which
// applies backpressure to the source of the load.
func (c *Cluster) enqueue(w *replica.Work) {
	if c.schedule(w) { // background work goes to its own scheduler
		return
	}
	if !c.workMemory.admit(w) {
		c.refuse(w, budget.ErrExhausted)
		return
	}

	queue := c.work
	if w.IsBulk() {
		queue = c.bulk
	}

	select {
	case queue <- w:
	default:
		c.doOverflow(w)
	}
}

func (c *Cluster) workLoop(ctx context.Context, queue chan *replica.Work) {
	for {
		select {
		case w := <-queue:
			c.doUnlessLate(w)
		case <-ctx.Done():
			return
		}
	}
}

// do executes w, and may first wait for memory; see workers_memory.go.
func (c *Cluster) do(w *replica.Work) {
	c.doWithinBudget(w)
}

// complete passes the result of w to the core, unless no operation waits for it (env.ForNothing).
// sync says that w must become durable before that operation may continue.
func (c *Cluster) complete(w *replica.Work, sync bool) {
	if w.Result.Err != nil {
		c.logBackgroundError(w)
	}
	if w.For == env.ForNothing {
		return
	}
	s := c.newStepBatch()
	c.executed(s, w, sync)
	c.drive(s)
}

// executed queues the event for Work that has become visible. The core owns w until it has handled
// that event. If w needs a sync, it then goes to a syncer, which delivers a second event. A read
// is refused instead if there is no memory to keep its result until then.
func (c *Cluster) executed(s *stepBatch, w *replica.Work, sync bool) {
	switch {
	case !sync:
		c.workMemory.finish(w)
	case c.workMemory.admitResult(w):
		s.unsynced = append(s.unsynced, w)
	default:
		c.workMemory.setRefused(w, budget.ErrExhausted)
	}
	s.AddWork(w)
}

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
