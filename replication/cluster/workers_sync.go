package cluster

import (
	"context"
	"sync"

	"kvd/lsm"
	"kvd/lsm/procs"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
)

// syncer implements group commit: one sync covers all Work that has arrived during the previous
// one.
type syncer struct {
	loop       *eventLoop
	store      replica.Store
	memory     *workMemory
	durability lsm.Durability
	wake       chan struct{} // signaled when gathered has Work

	mu       sync.Mutex
	gathered []*replica.Work
}

// syncAll passes Work that has become visible to the syncers.
func (p *storageWorkers) syncAll(all []*replica.Work) {
	for len(all) > 0 {
		d := all[0].Durability
		n := 1
		for n < len(all) && all[n].Durability == d {
			n++
		}
		p.syncers[d].add(all[:n])
		all = all[n:]
	}
}

// add queues Work of the syncer's durability.
func (s *syncer) add(all []*replica.Work) {
	s.mu.Lock()
	defer s.mu.Unlock()
	select {
	case s.wake <- struct{}{}:
	default:
	}
	s.gathered = append(s.gathered, all...)
}

// take returns the queued Work, and cancels the signal for it. The next group reuses buffer.
func (s *syncer) take(buffer []*replica.Work) []*replica.Work {
	s.mu.Lock()
	defer s.mu.Unlock()
	select {
	case <-s.wake:
	default:
	}
	group := s.gathered
	s.gathered = buffer[:0]
	return group
}

// run syncs each group, and reports it to the core, until ctx is done.
func (s *syncer) run(ctx context.Context) {
	procs.AllowAsync() // a member has its peers' messages to handle during a sync
	var group []*replica.Work
	var events []env.Event
	for {
		select {
		case <-s.wake:
		case <-ctx.Done():
			return
		}

		group = s.take(group)
		number := s.loop.replica.BeginSync()
		err := s.store.Sync(s.durability)
		if err == nil && s.durability == lsm.Sync {
			s.loop.replica.EndSync(number)
		}
		events = events[:0]
		for _, w := range group {
			s.memory.finish(w)
			w.Result.Err = err
			w.Result.Durable = true
			event := env.Event{Kind: env.EventWork, Work: w}
			// The Work of the control shard goes to controlLoop if possible, because it may lead to
			// a change of the topology, which would delay the next sync.
			if w.Shard != env.Control || !s.loop.control.tryAdd(event) {
				events = append(events, event)
			}
		}

		s.loop.step(events...)
		clear(events) // otherwise the Work stays in memory until a later group overwrites it
		clear(group)
	}
}
