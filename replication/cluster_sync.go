package replication

import (
	"context"
	"sync"

	"kvd/lsm"
	"kvd/lsm/procs"
)

// syncer implements group commit: one sync covers all Work that has arrived during the previous
// one.
//
// It does not delay a sync to collect more Work. Waiting 300 µs or 1 ms for a batch as large as the
// previous one gave 64 clients no higher write throughput, in six alternating runs.
type syncer struct {
	c          *Cluster
	durability lsm.Durability
	mu         sync.Mutex
	gathered   []*Work
	wake       chan struct{}
}

// minGatherBatch is the batch size from which more Work is likely to arrive soon, so that the
// syncer yields before the next sync. A single client would gain nothing from that.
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
