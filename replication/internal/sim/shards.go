package sim

import (
	"math/rand/v2"
	"slices"
	"time"

	"kvd/replication/internal/core"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/ring"
)

// interleaver runs the shards of a simulated node as the goroutines of a real node may. Events wait
// and are handled in batches, the shards run in any order, and some fall behind the others. A step
// of the control shard may take time, during which the other shards continue with the previous
// view.
//
// A node has one control shard, which handles membership, and several data shards, which divide the
// partitions. After a step, the control shard publishes a view: the topology and the state of the
// links, as the data shards see them. See package core.
type interleaver struct {
	node        *Node
	process     int // node.Process at the start; a crash or a restart changes that
	rng         *rand.Rand
	core        *Core
	batch       core.Batch
	isScheduled bool
	control     *env.Output // of a step of the control shard that has not published its view yet
}

const (
	maxBatchDelay  = 300 * time.Microsecond
	maxControlStep = 3 * time.Millisecond
)

func newInterleaver(n *Node) *interleaver {
	sh := &interleaver{node: n, process: n.Process, core: n.Core,
		batch: n.Core.NewBatch(&n.Core.Counts),
		rng:   rand.New(rand.NewPCG(n.Cluster.seed+1, uint64(n.Process)<<32|uint64(n.ID.Number())))}
	sh.batch.Out.Recycles = true
	return sh
}

// Deliver passes an event to the node. If the simulation interleaves shards, it joins a batch.
func (n *Node) Deliver(e env.Event) {
	if n.shards == nil {
		n.Step(e)
		return
	}
	if *tracesEvents {
		n.trace(e)
	}
	n.shards.batch.Add(n.Instant(), &e)
	n.shards.runSoon()
}

func (sh *interleaver) isStopped() bool { return sh.node.Process != sh.process }

// after calls fn after a random delay of at most limit, unless the process has ended by then.
func (sh *interleaver) after(limit time.Duration, fn func()) {
	sh.node.Cluster.Net.After(time.Duration(1+sh.rng.Int64N(int64(limit))), func() {
		sh.node.arrivesInProcess(sh.process, fn)
	})
}

// runSoon schedules runSome, if there is something to handle or to send.
func (sh *interleaver) runSoon() {
	if !sh.isScheduled && (sh.batch.Pending() != 0 || len(sh.batch.Out.Confirms) > 0) {
		sh.isScheduled = true
		sh.after(maxBatchDelay, sh.runSome)
	}
}

// runSome runs most of the shards that have inputs, and then performs their effects together.
func (sh *interleaver) runSome() {
	sh.isScheduled = false
	b := &sh.batch
	counters := sh.node.Cluster.Counters
	first := uint8(sh.rng.IntN(env.Shards))
	for i := range uint8(env.Shards) {
		number := (first + i) % env.Shards
		hasInput := b.Pending()&(1<<number) != 0
		isMidStep := number == env.Control && sh.control != nil
		if !hasInput || isMidStep {
			continue
		}
		if sh.rng.IntN(8) == 0 { // the shard falls behind
			continue
		}

		if b.Len(number) > 1 {
			counters["steps with several events"]++
		}
		if sh.control != nil && sh.hasNewTopology() {
			counters["steps before a new topology is published"]++
		}

		if number == env.Control {
			sh.beginControl()
		} else {
			b.Step(number, sh.node.Instant())
		}
	}
	b.SendConfirms(sh.node.Instant())
	sh.perform(&b.Out)
}

// hasNewTopology reports whether the control shard has a topology that the data shards, of which
// shard 1 is the first, have not received yet.
func (sh *interleaver) hasNewTopology() bool {
	c := sh.core
	return c.Env.Topology != c.Shards[1].Env.Topology
}

// beginControl runs a step of the control shard. It delays the publication of the view (see
// finishControl) in one of eight steps, and in every step that may change the topology.
func (sh *interleaver) beginControl() {
	b := &sh.batch
	out := &env.Output{Recycles: true}
	mayChangeTopology := b.HasMessage(env.Control, env.MsgTopology) ||
		b.HasMessage(env.Control, env.MsgRegister)
	if sh.rng.IntN(8) > 0 && !mayChangeTopology {
		b.Step(env.Control, sh.node.Instant())
		return
	}
	b.RunControl(sh.node.Instant(), out)
	sh.control = out
	sh.after(maxControlStep, func() {
		if sh.control == out {
			sh.finishControl()
		}
	})
}

// finishControl completes the step of the control shard, if one is in progress.
func (sh *interleaver) finishControl() {
	if out := sh.control; out != nil {
		sh.control = nil
		c := sh.core
		sh.batch.Publish(out)
		if id := env.UnpublishedLink(c.Env, c.Repair); id != "" {
			sh.node.Cluster.Failf("the view of %s has an outdated link to %s", sh.node.ID, id)
		}
		queued := &sh.batch.Out.Confirms
		*queued = append(*queued, out.Confirms...)
		sh.perform(out)
	}
}

// handleNow makes the core handle the event of w, if that is still queued. A real node likewise
// syncs only after the core has seen that the Work is visible.
func (sh *interleaver) handleNow(w *replica.Work) {
	b := &sh.batch
	isQueued := func() bool {
		return !sh.isStopped() && b.HasWork(w)
	}
	if w.Shard == env.Control && isQueued() {
		sh.finishControl()
	}
	if isQueued() {
		b.Step(w.Shard, sh.node.Instant())
		sh.perform(&b.Out)
	}
}

// perform queues the tasks in out for their shards, and executes its effects. It copies the effects
// first, because the buffers of out are reused.
func (sh *interleaver) perform(out *env.Output) {
	sh.batch.AddTasks(out.Tasks)
	effects := slices.Clone(out.Effects)
	for i := range effects {
		effects[i].Message = slices.Clone(effects[i].Message)
	}
	out.Reset()
	sh.node.perform(effects)
	if !sh.isStopped() {
		sh.runSoon()
	}
}

// operation returns the operation with an ID, or nil.
func (n *Node) operation(id uint64) env.Operation {
	return n.Core.Shards[env.ShardOfID(id)].Env.Ops[id]
}

// ShardOf returns the data shard of a key.
func (n *Node) ShardOf(key string) *core.Shard {
	return n.Core.Shards[env.ShardOf(ring.PartitionOf([]byte(key)))]
}

// Operations returns the operations of all shards.
func (n *Node) Operations() (all []env.Operation) {
	for _, s := range n.Core.Shards {
		for _, op := range s.Env.Ops {
			all = append(all, op)
		}
	}
	return all
}

// Timers returns the number of timers of all shards.
func (n *Node) Timers() (count int) {
	for _, s := range n.Core.Shards {
		count += env.CountTimers(s.Env)
	}
	return count
}

// Configure changes the configuration of all shards that coordinate requests.
func (n *Node) Configure(change func(*env.Config)) {
	for _, s := range n.Core.Shards {
		change(&s.Env.Config)
	}
}
