package core

import (
	"slices"

	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
)

// The simulator and its tests use the functions of this file. They take no lock.

// ServedFor is how long a shard remembers a forwarded request in order to detect duplicates.
const ServedFor = servedFor + servedSweepInterval

// AddTasks queues tasks for the next Step.
func (c *Core) AddTasks(tasks []env.Task) { c.batch.AddTasks(tasks) }

// Quorum returns the quorum mode of a shard.
func (s *Shard) Quorum() env.Mode { return s.lastMode() }

// Len returns the number of queued inputs of a shard.
func (b *Batch) Len(shard uint8) int { return len(b.inputs[shard]) }

// HasWork reports whether the event of w is queued.
func (b *Batch) HasWork(w *replica.Work) bool {
	return slices.ContainsFunc(b.inputs[w.Shard], func(in input) bool { return in.work == w })
}

// HasMessage reports whether a peer message of a kind is queued for a shard.
func (b *Batch) HasMessage(shard uint8, kind env.Kind) bool {
	return slices.ContainsFunc(b.inputs[shard], func(in input) bool {
		return in.message != nil && in.message.Kind == kind
	})
}

// RunControl is the first half of a step of the control shard. Until Publish, the other shards
// still have the previous view.
func (b *Batch) RunControl(now env.Instant, out *env.Output) {
	b.core.runControl(now, b.inputs[env.Control], out)
	b.done(env.Control)
}

// Publish is the second half of that step.
func (b *Batch) Publish(out *env.Output) { b.core.publish(out) }
