package cluster

import (
	"cmp"

	"kvd/lsm/procs"
	"kvd/replication/internal/core"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/stats"
)

// This file runs the core, the node's state machine, which does no I/O: it receives events, and
// returns effects for this file to perform. The core is divided into shards, which package core
// describes. An input passes through these stages:
//
//  1. The goroutine that has received it adds it to a stepBatch, and calls drive.
//  2. react runs the shards that have inputs, and collects their effects.
//  3. respondAndSend delivers the responses and the peer messages.
//  4. execute performs the Work, which are the storage operations. Work that does not block runs at
//     once, and its result is an input of the next round. Other Work goes to a worker, which drives
//     a new batch with the result.
//  5. When no inputs are left, the Work that must become durable goes to a syncer. After the sync,
//     that reports the Work to the core a second time.

// stepBatch holds the events, effects and responses of one call of drive. It is pooled with its
// buffers.
type stepBatch struct {
	core.Batch
	counts   stats.Counts // of the stateless shard, since the last call of react
	calls    []pendingCall
	tokens   []uint64
	answered []answeredCall
	unsynced []*replica.Work // visible, but not yet durable
	uncached []*replica.Work // has missed the block cache; used only within execute
}

func (c *Cluster) newStepBatch() *stepBatch {
	s, _ := c.stepBatches.Get().(*stepBatch)
	if s == nil {
		s = new(stepBatch)
		s.Batch = c.core.NewBatch(&s.counts)
		s.Out.Recycles = true
	}
	return s
}

func (c *Cluster) release(s *stepBatch) {
	clear(s.unsynced)
	s.unsynced = s.unsynced[:0]
	c.stepBatches.Put(s)
}

// step passes events to the core and performs the resulting effects.
func (c *Cluster) step(events ...env.Event) {
	s := c.newStepBatch()
	now := c.instant()
	for i := range events {
		s.Add(now, &events[i])
	}
	c.drive(s)
}

// drive runs the shards that have inputs in s, and performs the effects outside their locks. Work
// that completes inline becomes a further input. Requests that arrived in one packet stay batched
// through their writes, peer messages, acknowledgments and responses, whichever shards they belong
// to, because packets and system calls dominate their cost.
func (c *Cluster) drive(s *stepBatch) {
	busy := int(c.busy.Add(1))
	processors := cmp.Or(int(c.processors.Load()), procs.Now())
	if n := parallelism(s.Size(), processors, busy); n > 1 {
		// The control shard, which handles the topology, must run before the batch is divided.
		for s.Pending()&(1<<env.Control) != 0 {
			c.round(s, 1<<env.Control)
		}
		c.runInParallel(s, n)
	}

	for s.Pending() != 0 {
		c.round(s, allShards)
	}

	// A Confirm asks a peer whether this node still leads a partition, for a linearizable read.
	// Reads queue theirs in different rounds, so all are sent at the end, in one message per peer.
	if len(s.Out.Confirms) > 0 {
		s.SendConfirms(c.instant())
		c.respondAndSend(s)
		s.Out.Reset()
	}

	c.busy.Add(-1)
	// Sync last: the core has seen all writes, and the peers work on theirs in parallel.
	c.syncAll(s.unsynced)
	c.release(s)
}

// allShards is a set of shards, with one bit for each.
const allShards = 1<<env.Shards - 1

// round runs one step of the given shards, and performs the effects.
func (c *Cluster) round(s *stepBatch, shards uint32) {
	c.react(s, shards)
	c.respondAndSend(s)
	c.execute(s, s.Out.Effects)
	s.Out.Reset()
}

// react runs one step of each of the given shards that has inputs.
func (c *Cluster) react(s *stepBatch, shards uint32) {
	// After Run has returned, writes would not be synced, and would invalidate the stored Merkle
	// trees.
	if c.stopped.Load() {
		s.Discard()
		return
	}
	now := c.instant()
	wakeAt := env.Never
	hasStateless := s.Pending()&shards&(1<<env.Stateless) != 0
	for s.Pending()&shards != 0 {
		wakeAt = min(wakeAt, s.Step(s.Next(), now))
	}
	s.TakeTasks()
	if hasStateless && s.counts != (stats.Counts{}) {
		c.statelessCounts.take(&s.counts)
	}
	c.tickBy(wakeAt)
}

// respondAndSend performs the effects of s that concern clients and the transport.
func (c *Cluster) respondAndSend(s *stepBatch) {
	for i := range s.Out.Effects {
		if e := &s.Out.Effects[i]; e.Kind == env.EffectRespond {
			if call, ok := c.calls.take(e.Token); ok {
				s.answered = append(s.answered, answeredCall{call, e.Response})
			}
			e.Response = nil // so that deliverResponses drops the last reference
		}
	}

	c.deliverResponses(s.answered)
	clear(s.answered)
	s.answered = s.answered[:0]
	for i := range s.Out.Effects {
		switch e := &s.Out.Effects[i]; e.Kind {
		case env.EffectMembers:
			c.followMembers()
		case env.EffectSend:
			if !c.options.Send(e.To, uint8(e.Class), e.Message) {
				c.sendRefused(e)
			}
		}
	}
}

// execute performs the effects that respondAndSend leaves. It hands Work that would block to the
// workers.
func (c *Cluster) execute(s *stepBatch, effects []env.Effect) {
	for i := range effects {
		switch e := &effects[i]; e.Kind {
		case env.EffectInvoke:
			c.invoke(s, e)
		case env.EffectCheckpoint:
			c.handleCheckpoint(e)
		case env.EffectWork:
			if sync, done := c.replica.TryDo(e.Work); done {
				c.executed(s, e.Work, sync)
			} else if staysInBatch(e.Work) { // for the readers; see workers_uncached.go
				s.uncached = append(s.uncached, e.Work)
			} else {
				c.enqueue(e.Work)
			}
		}
	}

	if len(s.uncached) > 0 {
		c.enqueueUncached(s.uncached)
		clear(s.uncached)
		s.uncached = s.uncached[:0]
	}
}
