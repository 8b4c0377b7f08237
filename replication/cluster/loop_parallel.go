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
func (c *Cluster) runInParallel(s *stepBatch, n int) {
	parts := make([]*stepBatch, n)
	batches := make([]*core.Batch, n)
	for i := range parts {
		parts[i] = c.newStepBatch()
		batches[i] = &parts[i].Batch
	}

	s.Divide(batches)
	c.busy.Add(int32(n - 1))
	var wg sync.WaitGroup
	for _, part := range parts[1:] {
		wg.Go(func() { c.runWithoutSending(part) })
	}

	c.runWithoutSending(parts[0])
	wg.Wait()
	c.busy.Add(int32(1 - n))
	s.Discard()
	for _, part := range parts {
		c.respondAndSend(part)
	}

	// The caller finishes the batch: it sends the Confirms, and passes the unsynced Work to the
	// syncers.
	for _, part := range parts {
		part.Out.Reset()
		s.Out.Confirms = append(s.Out.Confirms, part.Out.Confirms...)
		part.Out.Confirms = part.Out.Confirms[:0]
		s.unsynced = append(s.unsynced, part.unsynced...)
		c.release(part)
	}
}

// sendTopologies sends the topology messages among effects, and replaces them with empty effects. A
// peer is sent a topology only once, and rejects messages that depend on it until it has arrived.
// It therefore cannot wait for the end of the batch, or the messages of another goroutine could
// overtake it.
func (c *Cluster) sendTopologies(effects []env.Effect) {
	for i := range effects {
		if e := &effects[i]; e.Kind == env.EffectSend && env.Kind(e.Message[0]) == env.MsgTopology {
			c.options.Send(e.To, uint8(e.Class), e.Message)
			*e = env.Effect{}
		}
	}
}

// runWithoutSending runs the shards and their Work until s has no inputs left. The responses, and
// all messages except topologies, remain in s.Out.
func (c *Cluster) runWithoutSending(s *stepBatch) {
	for s.Pending() != 0 {
		first := len(s.Out.Effects)
		c.react(s, allShards)
		c.sendTopologies(s.Out.Effects[first:])
		c.execute(s, s.Out.Effects[first:])
	}
}
