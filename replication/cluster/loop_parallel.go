package cluster

import (
	"sync"

	"kvd/replication/internal/core"
	"kvd/replication/internal/member/env"
)

// This file divides a large batch of inputs among several goroutines. See loop.go for the
// stages that a batch passes through.

// minInputsPerGoroutine is the least work that repays waking another processor.
const minInputsPerGoroutine = 32

// parallelism returns the number of goroutines for a batch of the given size. It leaves one
// processor to the transport, so a node with two processors never divides a batch.
func parallelism(size, processors, busy int) int {
	return max(1, min(size/minInputsPerGoroutine, processors-busy, env.DataShards))
}

// runInParallel processes the inputs of s on n goroutines, divided by shard. It then performs all
// their sends and responses together, so that these still share packets. The control shard must
// have run already.
func (l *eventLoop) runInParallel(s *stepBatch, n int) {
	parts := make([]*stepBatch, n)
	batches := make([]*core.Batch, n)
	for i := range parts {
		parts[i] = l.newStepBatch()
		batches[i] = &parts[i].Batch
	}

	s.Divide(batches)
	l.busy.Add(int32(n - 1))
	var wg sync.WaitGroup
	for _, part := range parts[1:] {
		wg.Go(func() { l.runWithoutSending(part) })
	}

	l.runWithoutSending(parts[0])
	wg.Wait()
	l.busy.Add(int32(1 - n))
	s.Discard()
	for _, part := range parts {
		l.respondAndSend(part)
	}

	// The caller finishes the batch: it sends the Confirms, and passes the unsynced Work to the
	// syncers.
	for _, part := range parts {
		part.Out.Reset()
		s.Out.Confirms = append(s.Out.Confirms, part.Out.Confirms...)
		part.Out.Confirms = part.Out.Confirms[:0]
		s.unsynced = append(s.unsynced, part.unsynced...)
		l.release(part)
	}
}

// sendTopologies sends the topology messages among effects, and replaces them with empty effects. A
// peer is sent a topology only once, and rejects messages that depend on it until it has arrived.
// It therefore cannot wait for the end of the batch, or the messages of another goroutine could
// overtake it.
func (l *eventLoop) sendTopologies(effects []env.Effect) {
	for i := range effects {
		if e := &effects[i]; e.Kind == env.EffectSend && env.Kind(e.Message[0]) == env.MsgTopology {
			l.outbox.send(e)
			*e = env.Effect{}
		}
	}
}

// runWithoutSending runs the shards and their Work until s has no inputs left. The responses, and
// all messages except topologies, remain in s.Out.
func (l *eventLoop) runWithoutSending(s *stepBatch) {
	for s.Pending() != 0 {
		first := len(s.Out.Effects)
		l.react(s, allShards)
		l.sendTopologies(s.Out.Effects[first:])
		l.execute(s, s.Out.Effects[first:])
	}
}
