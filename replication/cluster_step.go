package replication

import (
	"context"
	"sync"
	"time"

	"kvd/replication/internal/env"
	"kvd/replication/wire"
)

// stepping holds the events, effects and responses of one call of drive. It is pooled with its
// buffers.
type stepping struct {
	events   []Event
	effects  []Effect
	answered []answeredCall
	unsynced []*Work // visible, but not yet durable
}

type answeredCall struct {
	pendingCall
	resp []byte
}

var steppingPool = sync.Pool{New: func() any { return new(stepping) }}

// step passes events to the core and performs the resulting effects.
func (c *Cluster) step(events ...Event) {
	s := steppingPool.Get().(*stepping)
	s.events = append(s.events, events...)
	c.drive(s)
}

// drive passes the events of s to the core, and performs the effects outside the lock. Work that
// completes inline becomes a further event. Requests that arrived in one packet stay batched
// through their writes, peer messages, acknowledgments and responses, because packets and system
// calls dominate their cost. With three nodes, 64 clients read 102,000 pairs per second at R = 1
// and 34,000 at R = 2, against 75,000 and 21,000 without batching.
func (c *Cluster) drive(s *stepping) {
	for len(s.events)+len(s.answered) > 0 {
		c.react(s)
		c.carryOut(s)
	}
	// Sync last: the core has seen all writes, and the peers work on theirs in parallel.
	for i, w := range s.unsynced {
		c.synced[w.Durability].add(w)
		s.unsynced[i] = nil
	}
	s.unsynced = s.unsynced[:0]
	steppingPool.Put(s)
}

// react runs the core on the events of s, and sends the resulting responses to clients.
func (c *Cluster) react(s *stepping) {
	c.mu.Lock()
	if c.stopped { // writes would not be synced, and would invalidate the stored trees
		clear(s.events)
		s.events = s.events[:0]
	}
	if len(s.events) > 0 {
		s.effects = c.core.stepAll(s.effects, c.instant(), s.events)
	}
	for i := range s.events {
		if w := s.events[i].Work; w != nil {
			c.core.env.Reuse(w)
		}
	}
	if next := c.core.NextWake(); next < c.sleeping {
		c.sleeping = next
		select {
		case c.wake <- struct{}{}:
		default:
		}
	}
	for i := range s.effects {
		e := &s.effects[i]
		if e.Kind != EffectAnswer {
			continue
		}
		if p, ok := c.waiting[e.Token]; ok {
			delete(c.waiting, e.Token)
			s.answered = append(s.answered, answeredCall{p, e.Answer})
		}
	}
	c.mu.Unlock()
	c.answer(s.answered)
	clear(s.answered)
	s.answered = s.answered[:0]
	clear(s.events)
	s.events = s.events[:0]
}

// answer delivers responses and counts them in the statistics.
func (c *Cluster) answer(all []answeredCall) {
	if len(all) == 0 {
		return
	}
	now := time.Now()
	for i := range all {
		a := &all[i]
		s := wire.Status(a.resp[0])
		ok := s == wire.StatusOK || s == wire.StatusNotFound || s == wire.StatusCondition
		c.node.ops[a.kind].Record(now.Sub(a.began), ok)
		if a.read != nil {
			c.node.watch.Record(a.read, len(a.resp), true, now)
		}
		a.answer(a.resp)
	}
}

// carryOut sends messages and executes Work. It hands Work that would block to the workers.
func (c *Cluster) carryOut(s *stepping) {
	for i := range s.effects {
		switch e := &s.effects[i]; e.Kind {
		case EffectMembers:
			c.follow()
		case EffectSend:
			c.options.Send(e.To, e.Class, e.Message)
		case EffectWork:
			sync, done := c.replica.TryDo(e.Work)
			if !done {
				c.enqueue(e.Work)
				continue
			}
			s.done(e.Work, sync)
		}
	}
	clear(s.effects)
	s.effects = s.effects[:0]
}

// enqueue hands w to the workers. If their queue is full, the caller executes w itself, which
// applies backpressure to the source of the load.
func (c *Cluster) enqueue(w *Work) {
	if c.schedule(w) {
		return
	}
	queue := c.work
	if w.IsBulk() {
		queue = c.bulk
	}
	select {
	case queue <- w:
	default:
		c.do(w)
	}
}

func (c *Cluster) workLoop(ctx context.Context, queue chan *Work) {
	for {
		select {
		case w := <-queue:
			c.do(w)
		case <-ctx.Done():
			return
		}
	}
}

func (c *Cluster) do(w *Work) {
	sync := c.replica.Do(w)
	if w.For == env.ForNothing {
		return
	}
	s := steppingPool.Get().(*stepping)
	s.done(w, sync)
	c.drive(s)
}

// done queues the event for Work that has become visible. The core owns w until it has handled that
// event. If w needs a sync, it then goes to a syncer, which delivers a second event.
func (s *stepping) done(w *Work, sync bool) {
	s.events = append(s.events, Event{Kind: EventWork, Work: w})
	if sync {
		s.unsynced = append(s.unsynced, w)
	}
}
