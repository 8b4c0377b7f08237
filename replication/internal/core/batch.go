package core

import (
	"time"

	"kvd/replication/internal/member/env"
	"kvd/replication/ring"
	"kvd/replication/stats"
)

// Batch is what one goroutine needs in order to run the shards of a Core. The goroutine adds the
// events that have arrived together, calls Step for each shard that has inputs, and then performs
// the effects in Out; see [Core.StepAll].
type Batch struct {
	inbox
	Out       env.Output
	stateless *Shard
}

// NewBatch returns an empty batch whose stateless shard updates counts.
func (c *Core) NewBatch(counts *stats.Counts) Batch {
	return Batch{inbox: inbox{core: c}, stateless: c.newShard(env.Stateless, counts, nil)}
}

// controlInterval is the longest time between two steps of the control shard while other shards are
// busy. Its subsystems react to what requests leave in the replica, such as hints.
const controlInterval = 20 * time.Millisecond

// Step runs one shard on its inputs, and appends the effects and tasks to b.Out. It returns the
// earliest time at which a shard that it has affected needs a tick.
func (b *Batch) Step(number uint8, now env.Instant) (wakeAt time.Duration) {
	c := b.core
	inputs := b.inputs[number]
	wakeAt = now.Since + controlInterval
	switch number {
	case env.Control:
		c.stepControl(now, inputs, &b.Out)
		b.done(number)
		return c.NextWake()
	case env.Stateless:
		b.stateless.stepStateless(now, inputs, &b.Out)
	default:
		c.Shards[number].stepData(now, inputs, &b.Out)
		wakeAt = min(wakeAt, c.Shards[number].wakeAt.Get())
	}

	b.done(number)
	c.wakeAt.Lower(now.Since + controlInterval)
	return wakeAt
}

// TakeTasks moves the tasks that the steps have posted to the inbox.
func (b *Batch) TakeTasks() {
	b.AddTasks(b.Out.Tasks)
	clear(b.Out.Tasks)
	b.Out.Tasks = b.Out.Tasks[:0]
}

// SendConfirms turns the queued Confirms into effects. A read that first needs the local store
// queues its Confirm in a later step, so the caller waits until no inputs are left.
func (b *Batch) SendConfirms(now env.Instant) {
	if len(b.Out.Confirms) == 0 {
		return
	}
	s := b.stateless
	s.begin(now, &b.Out)
	s.Env.Refresh()
	s.Linear.SendConfirms()
	s.end(nil, &b.Out)
}

// Divide gives the inputs of the data and stateless shards to parts, which may then run
// concurrently. They refer to the decoded events of b, so call Discard only after they have run.
func (b *Batch) Divide(parts []*Batch) {
	for number := uint8(1); number < env.Shards; number++ {
		if b.pending&(1<<number) != 0 && number != env.Stateless {
			parts[int(number)%len(parts)].pending |= 1 << number // it may have only a timer
		}
		for _, in := range b.inputs[number] {
			parts[int(goroutineShardOf(number, &in))%len(parts)].put(number, in)
		}
	}
}

// goroutineShardOf returns the data shard whose goroutine handles an input. Stateless inputs are
// divided by partition too, so that the writes of a partition keep their order and do not compete
// for its lock.
func goroutineShardOf(shard uint8, in *input) uint8 {
	switch m := in.message; {
	case shard != env.Stateless:
		return shard
	case m == nil:
		return env.ShardOf(in.work.Part)
	case m.Kind == env.MsgWrite || m.Kind == env.MsgRead:
		return env.ShardOf(ring.PartitionOf(m.Key))
	default:
		return env.ShardOf(m.Part)
	}
}
