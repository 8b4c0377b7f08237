package sequence

import (
	"sync"
	"sync/atomic"

	"kvd/sstable"
)

// Publisher makes commits visible in sequence number order, regardless of the order in which their
// memtable inserts finish. A reader therefore sees a prefix of the commits, and each commit
// entirely.
//
// A commit whose predecessor is visible advances visible itself, without a lock. A commit that
// finishes early parks its range for the predecessor to publish, and then waits, because a writer
// must be able to read its own write.
type Publisher struct {
	visible atomic.Uint64 // highest sequence number that readers may see

	waiting atomic.Int32 // goroutines in the slow path; if nonzero, Publish must take mu
	mu      sync.Mutex
	moved   sync.Cond         // broadcast when visible advances
	parked  map[uint64]uint64 // first to last sequence number of each parked commit
}

// Init makes everything up to visible visible. No commit may be in progress.
func (p *Publisher) Init(visible sstable.Seq) {
	p.visible.Store(uint64(visible))
	p.moved.L = &p.mu
	p.parked = make(map[uint64]uint64)
}

// Seq returns the highest visible sequence number.
func (p *Publisher) Seq() sstable.Seq { return sstable.Seq(p.visible.Load()) }

// publishSpins is how often a commit checks for its turn before it parks. Its predecessor is
// usually running on another core and finishes in less than the 1 to 5 us that parking costs.
const publishSpins = 64

// Publish makes [first, last] visible and returns when it is.
func (p *Publisher) Publish(first, last sstable.Seq) {
	// The fast path: the predecessor is visible, or becomes so while this commit spins.
	for range publishSpins {
		if p.visible.Load() == uint64(first)-1 {
			p.visible.Store(uint64(last))
			// A waiter increments waiting before it reads visible. It therefore either sees this
			// store, or is seen here.
			if p.waiting.Load() != 0 {
				p.mu.Lock()
				p.advanceLocked()
				p.mu.Unlock()
			}
			return
		}
	}

	// The slow path: park the range, and wait until it has been published.
	p.mu.Lock()
	p.waiting.Add(1)
	p.parked[uint64(first)] = uint64(last)
	p.advanceLocked() // the predecessor may have finished without seeing this waiter
	for p.visible.Load() < uint64(last) {
		p.moved.Wait()
	}
	p.waiting.Add(-1)
	p.mu.Unlock()
}

// advanceLocked publishes the parked commits that are now next in order, and wakes all waiters.
func (p *Publisher) advanceLocked() {
	for {
		next := p.visible.Load() + 1
		last, ok := p.parked[next]
		if !ok {
			break
		}
		delete(p.parked, next)
		p.visible.Store(last)
	}
	p.moved.Broadcast()
}

// Wait returns when everything up to seq is visible.
func (p *Publisher) Wait(seq sstable.Seq) {
	if p.visible.Load() >= uint64(seq) {
		return
	}

	p.mu.Lock()
	p.waiting.Add(1)
	for p.visible.Load() < uint64(seq) {
		p.moved.Wait()
	}
	p.waiting.Add(-1)
	p.mu.Unlock()
}
