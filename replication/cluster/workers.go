package cluster

import (
	"context"
	"fmt"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"kvd/lsm"
	"kvd/lsm/budget"
	"kvd/replication/internal/member/background"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/node"
	"kvd/replication/wire"
)

// storageWorkers executes the Work, or storage operations, that would block the event loop. A
// worker passes each result back to the loop, and runs the loop itself. Work goes to the first of
// these that fits:
//
//   - If it has only missed the block cache, it stays in its batch, and goes to a reader; see
//     workers_uncached.go.
//   - Background work goes to the scheduler, which makes it yield to requests.
//   - Bulk Work has a queue and workers of its own, so that it does not delay small operations.
//   - The rest waits in the main queue.
//
// Work that must become durable then waits for the syncer of its durability. workMemory bounds what
// all these queues hold. A full queue slows the source of the load, but a disk that hangs never
// stops it; see doOverflow.
type storageWorkers struct {
	loop    *eventLoop
	replica *replica.Replica
	db      *lsm.DB
	clock   *clock
	log     *slog.Logger

	queue      chan *replica.Work
	bulk       chan *replica.Work   // see Work.IsBulk
	uncached   chan []*replica.Work // batches for the readers
	background *background.Scheduler
	syncers    [3]*syncer // by durability
	memory     workMemory

	ioErrorMinute atomic.Int64 // the last minute of uptime in which an I/O error was logged
}

const (
	workQueue    = 8192
	smallWorkers = 16 // goroutines for blocking Work, so that disk reads overlap
	bulkWorkers  = 4
)

func (p *storageWorkers) init(loop *eventLoop, n *node.Node, o *Options,
	scheduler *background.Scheduler) {
	*p = storageWorkers{loop: loop, replica: loop.replica, db: n.DB(), clock: loop.clock,
		log: o.Logger, background: scheduler, memory: newWorkMemory(o.Self, o.Node.Memory),
		queue:    make(chan *replica.Work, workQueue),
		bulk:     make(chan *replica.Work, workQueue),
		uncached: make(chan []*replica.Work, uncachedQueue),
	}
	for d := range p.syncers {
		p.syncers[d] = &syncer{loop: loop, store: p.replica.Store(), memory: &p.memory,
			durability: lsm.Durability(d), wake: make(chan struct{}, 1)}
	}
}

// run executes and syncs Work until ctx is done. Work on large objects may outlast it; see
// workMemory.wait.
func (p *storageWorkers) run(ctx context.Context) {
	var wg sync.WaitGroup
	for range smallWorkers {
		wg.Go(func() { p.workLoop(ctx, p.queue) })
		wg.Go(func() { p.readLoop(ctx) })
	}
	for range bulkWorkers {
		wg.Go(func() { p.workLoop(ctx, p.bulk) })
	}
	for _, s := range p.syncers {
		wg.Go(func() { s.run(ctx) })
	}
	wg.Go(func() { p.background.Run(ctx) })
	wg.Wait()
}

// isBacklogged reports whether the queue is so long that enqueue might soon block.
func (p *storageWorkers) isBacklogged() bool { return len(p.queue) > workQueue/2 }

// enqueue hands w to the workers. If their queue is full, the caller waits for w, which
// applies backpressure to the source of the load.
func (p *storageWorkers) enqueue(w *replica.Work) {
	if p.schedule(w) { // background work goes to its own scheduler
		return
	}
	if !p.memory.admit(w) {
		p.refuse(w, budget.ErrExhausted)
		return
	}

	queue := p.queue
	if w.IsBulk() {
		queue = p.bulk
	}

	select {
	case queue <- w:
	default:
		p.doOverflow(w)
	}
}

func (p *storageWorkers) workLoop(ctx context.Context, queue chan *replica.Work) {
	for {
		select {
		case w := <-queue:
			p.doUnlessLate(w)
		case <-ctx.Done():
			return
		}
	}
}

// complete passes the result of w to the core, unless no operation waits for it (env.ForNothing).
// sync says that w must become durable before that operation may continue.
func (p *storageWorkers) complete(w *replica.Work, sync bool) {
	if w.Result.Err != nil {
		p.logBackgroundError(w)
	}
	if w.For == env.ForNothing {
		return
	}
	s := p.loop.newStepBatch()
	p.executed(s, w, sync)
	p.loop.drive(s)
}

// executed queues the event for Work that has become visible. The core owns w until it has handled
// that event. If w needs a sync, it then goes to a syncer, which delivers a second event. A read
// is refused instead if there is no memory to keep its result until then.
func (p *storageWorkers) executed(s *stepBatch, w *replica.Work, sync bool) {
	switch {
	case !sync:
		p.memory.finish(w)
	case p.memory.admitResult(w):
		s.unsynced = append(s.unsynced, w)
	default:
		p.memory.setRefused(w, budget.ErrExhausted)
	}
	s.AddWork(w)
}

// maxOverflowWait is how long the source of a Work is held up while the workers' queue is full.
const maxOverflowWait = 100 * time.Millisecond

// doOverflow executes w when the workers' queue is full. The caller waits, which applies
// backpressure, but not for a disk that hangs: it may be the goroutine that gossips or enforces
// deadlines. Once the stall is detected, Replica.TryDo refuses further work.
func (p *storageWorkers) doOverflow(w *replica.Work) {
	done := make(chan struct{})
	go func() {
		p.do(w)
		close(done)
	}()
	select {
	case <-done:
	case <-time.After(maxOverflowWait):
		p.replica.CheckDisk()
	}
}

var errQueuedTooLong = fmt.Errorf("%w: the deadline passed while the request waited for the disk",
	wire.ErrOverloaded)

// doUnlessLate executes Work that has waited in a queue, unless its request has timed out.
func (p *storageWorkers) doUnlessLate(w *replica.Work) {
	if !replica.IsPastDeadline(w, p.clock.uptime()) {
		p.do(w)
		return
	}
	w.Result = replica.Result{Err: errQueuedTooLong}
	p.complete(w, false) // false: there is nothing to sync
}
