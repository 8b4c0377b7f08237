package cluster

import (
	"context"
	"runtime"
	"slices"

	"kvd/lsm/budget"
	"kvd/replication/internal/member/replica"
)

// Work that has missed the block cache is not handed to the workers one by one, but stays in the
// batch with which it arrived. A reader (a goroutine in readLoop) prefetches the objects of the
// whole batch, and then executes it as if it had just arrived, so that its writes share a sync and
// its messages share packets.

const (
	// uncachedQueue is the number of batches that can wait for a reader.
	uncachedQueue = 512
	// maxUncachedBatch bounds the Work for whose disk reads one response waits.
	maxUncachedBatch = 64
	// overlapsReads says whether one goroutine can have several disk reads in flight. Elsewhere
	// only the workers can overlap them.
	overlapsReads = runtime.GOOS == "linux"
)

// staysInBatch reports whether Work that Replica.TryDo has declined goes to the readers.
func staysInBatch(w *replica.Work) bool {
	_, isBackground := backgroundClass(w)
	return overlapsReads && replica.IsUncached(w) && !isBackground
}

// enqueueUncached hands all to the readers, or to the workers if the readers are far behind.
func (p *storageWorkers) enqueueUncached(all []*replica.Work) {
	for chunk := range slices.Chunk(all, maxUncachedBatch) {
		batch := make([]*replica.Work, 0, len(chunk))
		for _, w := range chunk {
			if p.memory.admit(w) {
				batch = append(batch, w)
			} else {
				p.refuse(w, budget.ErrExhausted)
			}
		}

		select {
		case p.uncached <- batch:
		default:
			for _, w := range batch {
				p.memory.finish(w)
				p.enqueue(w)
			}
		}
	}
}

func (p *storageWorkers) readLoop(ctx context.Context) {
	for {
		select {
		case batch := <-p.uncached:
			p.doUncached(batch)
		case <-ctx.Done():
			return
		}
	}
}

// doUncached executes a batch. Work that would still block, for example for an object store or in a
// write stall, goes to the workers, so that it does not delay the rest.
func (p *storageWorkers) doUncached(batch []*replica.Work) {
	now := p.clock.uptime()
	timely := batch[:0]
	for _, w := range batch {
		if replica.IsPastDeadline(w, now) {
			p.doUnlessLate(w)
		} else {
			timely = append(timely, w)
		}
	}

	replica.Prefetch(p.db, timely)
	s := p.loop.newStepBatch()
	for _, w := range timely {
		if sync, done := p.replica.TryDo(w); done {
			p.executed(s, w, sync)
		} else {
			p.memory.finish(w)
			p.enqueue(w)
		}
	}
	p.loop.drive(s)
}
