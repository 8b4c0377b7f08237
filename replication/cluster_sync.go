package replication

import (
	"context"
	"sync"

	"kvd/lsm"
	"kvd/lsm/procs"
)

// syncer makes work durable: one sync for all that has gathered during the last one.
//
// Tried and lost: that the next sync waits for 300 us or 1 ms until as many have gathered as the
// last one served. 64 callers made no more writes by it, in six alternations.
type syncer struct {
	c          *Cluster
	durability lsm.Durability
	mu         sync.Mutex
	gathered   []*Work
	wake       chan struct{}
}

// minGatherBatch is how many the last sync has served when more are likely to be on their way. A
// single caller has nobody to wait for.
const minGatherBatch = 4

func newSyncer(c *Cluster, d lsm.Durability) *syncer {
	return &syncer{c: c, durability: d, wake: make(chan struct{}, 1)}
}

func (s *syncer) add(w *Work) {
	s.mu.Lock()
	s.gathered = append(s.gathered, w)
	s.mu.Unlock()
	select {
	case s.wake <- struct{}{}:
	default:
	}
}

func (s *syncer) loop(ctx context.Context) {
	var batch []*Work
	var events []Event
	var others procs.Gatherer
	for {
		select {
		case <-s.wake:
		case <-ctx.Done():
			return
		}
		if len(batch) >= minGatherBatch {
			others.Gather()
		}
		s.mu.Lock()
		batch, s.gathered = s.gathered, batch[:0]
		s.mu.Unlock()
		if len(batch) == 0 {
			continue
		}
		err := s.c.replica.Store().Sync(s.durability)
		events = events[:0]
		for _, w := range batch {
			w.Result.Err, w.Result.Durable = err, true
			events = append(events, Event{Kind: EventWork, Work: w})
		}
		s.c.step(events...)
		clear(batch)
	}
}
