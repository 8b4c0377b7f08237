package cluster

import (
	"cmp"
	"context"
	"sync"
	"sync/atomic"

	"kvd/lsm/procs"
	"kvd/replication/internal/core"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/ring"
	"kvd/replication/stats"
)

// eventLoop runs the core, the node's state machine, which does no I/O: it receives events, and
// returns effects. The loop has no goroutine of its own. The goroutine that has an input runs it,
// and several do so at once, because each shard of the core has its own lock (see package core).
// An input passes through these stages:
//
//  1. The goroutine that has received it adds it to a stepBatch, and calls drive.
//  2. react runs the shards that have inputs, and collects their effects.
//  3. respondAndSend delivers the responses and the peer messages.
//  4. execute performs the Work, which are the storage operations. Work that does not block runs at
//     once, and its result is an input of the next round. Other Work goes to a worker, which drives
//     a new batch with the result.
//  5. When no inputs are left, the Work that must become durable goes to a syncer. After the sync,
//     that reports the Work to the core a second time.
type eventLoop struct {
	core    *core.Core
	replica *replica.Replica
	clock   *clock
	ticker  *ticker
	control controlQueue // events for controlLoop, which changes the topology

	// These perform the effects.
	calls       *clientCalls
	outbox      *outbox
	workers     *storageWorkers
	invocations *invocations
	membership  *membership
	checkpoints *checkpointInbox

	running context.Context    // canceled when stopped is set
	cancel  context.CancelFunc // of running

	stepBatches     sync.Pool    // of *stepBatch
	statelessCounts lockedCounts // counters of the stepBatches
	processors      atomic.Int32 // for tests; 0 means as many as the process uses
	busy            atomic.Int32 // goroutines that are running shards
	stopped         atomic.Bool  // events are dropped
}

// stepBatch holds the events, effects and responses of one call of drive. It is pooled with its
// buffers.
type stepBatch struct {
	core.Batch
	counts    stats.Counts // of the stateless shard, since the last call of react
	calls     []pendingCall
	tokens    []uint64
	completed []completedCall
	unsynced  []*replica.Work // visible, but not yet durable
	uncached  []*replica.Work // has missed the block cache; used only within execute
}

func (l *eventLoop) newStepBatch() *stepBatch {
	s, _ := l.stepBatches.Get().(*stepBatch)
	if s == nil {
		s = new(stepBatch)
		s.Batch = l.core.NewBatch(&s.counts)
		s.Out.Recycles = true
	}
	return s
}

func (l *eventLoop) release(s *stepBatch) {
	clear(s.unsynced)
	s.unsynced = s.unsynced[:0]
	l.stepBatches.Put(s)
}

// step passes events to the core and performs the resulting effects.
func (l *eventLoop) step(events ...env.Event) {
	s := l.newStepBatch()
	now := l.clock.instant()
	for i := range events {
		s.Add(now, &events[i])
	}
	l.drive(s)
}

// stepMessages collects the messages of a peer in a batch, sorted by shard, and runs the shards.
func (l *eventLoop) stepMessages(from string, msgs [][]byte) {
	s := l.newStepBatch()
	for _, msg := range msgs {
		// A vote, which is a message of the consensus on the topology, is slow to process. It goes
		// to controlLoop, so that it does not delay this peer's requests. But if the batch already
		// has input for the control shard, such as a topology, the vote must not overtake that
		// input, and joins the batch instead.
		followsControl := s.Pending()&(1<<env.Control) != 0
		if !followsControl && l.control.tryAddVote(ring.NodeID(from), msg) {
			continue
		}
		// The control shard runs first, so a topology would overtake the earlier messages of the
		// batch, and they would be rejected for their epoch. Before a topology is added, the shards
		// therefore run until the batch is empty.
		for len(msg) > 0 && env.Kind(msg[0]) == env.MsgTopology && s.Pending() != 0 {
			l.round(s, allShards)
		}
		s.AddMessage(ring.NodeID(from), msg)
	}
	l.drive(s)
}

// runInControl runs task in the control shard, which handles the topology, and performs the
// resulting effects.
func (l *eventLoop) runInControl(task func()) {
	s := l.newStepBatch()
	s.Post(env.Control, task)
	l.drive(s)
}

// stop makes the loop drop all further events.
func (l *eventLoop) stop() {
	l.stopped.Store(true)
	l.cancel()
}

// drive runs the shards that have inputs in s, and performs the effects outside their locks. Work
// that completes inline becomes a further input. Requests that arrived in one packet stay batched
// through their writes, peer messages, acknowledgments and responses, whichever shards they belong
// to, because packets and system calls dominate their cost.
func (l *eventLoop) drive(s *stepBatch) {
	busy := int(l.busy.Add(1))
	processors := cmp.Or(int(l.processors.Load()), procs.Now())
	if n := parallelism(s.Size(), processors, busy); n > 1 {
		// The control shard, which handles the topology, must run before the batch is divided.
		for s.Pending()&(1<<env.Control) != 0 {
			l.round(s, 1<<env.Control)
		}
		l.runInParallel(s, n)
	}

	for s.Pending() != 0 {
		l.round(s, allShards)
	}

	// A Confirm asks a peer whether this node still leads a partition, for a linearizable read.
	// Reads queue theirs in different rounds, so all are sent at the end, in one message per peer.
	if len(s.Out.Confirms) > 0 {
		s.SendConfirms(l.clock.instant())
		l.respondAndSend(s)
		s.Out.Reset()
	}

	l.busy.Add(-1)
	// Sync last: the core has seen all writes, and the peers work on theirs in parallel.
	l.workers.syncAll(s.unsynced)
	l.release(s)
}

// allShards is a set of shards, with one bit for each.
const allShards = 1<<env.Shards - 1

// round runs one step of the given shards, and performs the effects.
func (l *eventLoop) round(s *stepBatch, shards uint32) {
	l.react(s, shards)
	l.respondAndSend(s)
	l.execute(s, s.Out.Effects)
	s.Out.Reset()
}

// react runs one step of each of the given shards that has inputs.
func (l *eventLoop) react(s *stepBatch, shards uint32) {
	// After Run has returned, writes would not be synced, and would invalidate the stored Merkle
	// trees.
	if l.stopped.Load() {
		s.Discard()
		return
	}
	now := l.clock.instant()
	wakeAt := env.Never
	hasStateless := s.Pending()&shards&(1<<env.Stateless) != 0
	for s.Pending()&shards != 0 {
		wakeAt = min(wakeAt, s.Step(s.Next(), now))
	}
	s.TakeTasks()
	if hasStateless && s.counts != (stats.Counts{}) {
		l.statelessCounts.take(&s.counts)
	}
	l.ticker.tickBy(wakeAt)
}

// respondAndSend performs the effects of s that concern clients and the transport.
func (l *eventLoop) respondAndSend(s *stepBatch) {
	for i := range s.Out.Effects {
		if e := &s.Out.Effects[i]; e.Kind == env.EffectRespond {
			if call, ok := l.calls.table.take(e.Token); ok {
				s.completed = append(s.completed, completedCall{call, e.Response})
			}
			e.Response = nil // so that clientCalls.deliver drops the last reference
		}
	}

	l.calls.deliver(s.completed)
	clear(s.completed)
	s.completed = s.completed[:0]
	for i := range s.Out.Effects {
		switch e := &s.Out.Effects[i]; e.Kind {
		case env.EffectMembers:
			l.membership.followMembers()
		case env.EffectSend:
			l.outbox.send(e)
		}
	}
}

// execute performs the effects that respondAndSend leaves. It hands Work that would block to the
// workers.
func (l *eventLoop) execute(s *stepBatch, effects []env.Effect) {
	for i := range effects {
		switch e := &effects[i]; e.Kind {
		case env.EffectInvoke:
			l.invocations.invoke(s, e)
		case env.EffectCheckpoint:
			l.checkpoints.handle(e)
		case env.EffectWork:
			if sync, done := l.replica.TryDo(e.Work); done {
				l.workers.executed(s, e.Work, sync)
			} else if staysInBatch(e.Work) { // for the readers; see workers_uncached.go
				s.uncached = append(s.uncached, e.Work)
			} else {
				l.workers.enqueue(e.Work)
			}
		}
	}

	if len(s.uncached) > 0 {
		l.workers.enqueueUncached(s.uncached)
		clear(s.uncached)
		s.uncached = s.uncached[:0]
	}
}
