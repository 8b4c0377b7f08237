package replication

import (
	"math/rand/v2"
	"slices"
	"time"

	"kvd/replication/cas"
	"kvd/replication/internal/env"
	"kvd/replication/internal/linear"
	"kvd/replication/ring"
)

// simShards runs the shards of a simulated node as the goroutines of a Cluster may. Events wait and
// are handled in batches, the shards run in any order, and some fall behind the others. A step of
// the control shard may take time, during which the other shards continue with the previous view.
type simShards struct {
	node        *simNode
	process     int
	rng         *rand.Rand
	batch       batch
	isScheduled bool
	control     *env.Output // of a step of the control shard that has not published its view yet
}

const (
	maxBatchDelay  = 300 * time.Microsecond
	maxControlStep = 3 * time.Millisecond
)

func newSimShards(n *simNode) *simShards {
	sh := &simShards{node: n, process: n.process, batch: n.core.newBatch(&n.core.Counts),
		rng: rand.New(rand.NewPCG(n.sim.seed+1, uint64(n.process)<<32|uint64(n.id.Number())))}
	sh.batch.out.Recycles = true
	return sh
}

// deliver passes an event to the node. If the simulation interleaves shards, it joins a batch.
func (n *simNode) deliver(e Event) {
	if n.shards == nil {
		n.step(e)
		return
	}
	if *simTrace {
		n.trace(e)
	}
	n.shards.batch.add(n.instant(), &e)
	n.shards.runSoon()
}

func (sh *simShards) isStopped() bool { return sh.node.process != sh.process }

func (sh *simShards) after(limit time.Duration, fn func()) {
	sh.node.sim.net.After(time.Duration(1+sh.rng.Int64N(int64(limit))), func() {
		sh.node.arrivesInProcess(sh.process, fn)
	})
}

func (sh *simShards) runSoon() {
	if !sh.isScheduled && sh.batch.pending != 0 {
		sh.isScheduled = true
		sh.after(maxBatchDelay, sh.runSome)
	}
}

// runSome runs most of the shards that have inputs, and then performs their effects together.
func (sh *simShards) runSome() {
	sh.isScheduled = false
	b, counters := &sh.batch, sh.node.sim.counters
	first := uint8(sh.rng.IntN(env.Shards))
	for i := range uint8(env.Shards) {
		number := (first + i) % env.Shards
		if b.pending&(1<<number) == 0 || number == env.Control && sh.control != nil || sh.rng.IntN(8) == 0 {
			continue
		}
		if len(b.inputs[number]) > 1 {
			counters["steps with several events"]++
		}
		if sh.control != nil && sh.hasNewTopology() {
			counters["steps before a new topology is published"]++
		}
		if number == env.Control {
			sh.beginControl()
		} else {
			b.step(number, sh.node.instant())
		}
	}
	sh.perform(&b.out)
}

func (sh *simShards) hasNewTopology() bool {
	c := sh.batch.core
	return c.env.Topology != c.shards[1].env.Topology
}

// beginControl runs a step of the control shard. It often delays the second half of the step.
func (sh *simShards) beginControl() {
	b, out := &sh.batch, &env.Output{Recycles: true}
	if sh.rng.IntN(8) > 0 && !slices.ContainsFunc(b.inputs[env.Control], mayChangeTopology) {
		b.step(env.Control, sh.node.instant())
		return
	}
	b.core.runControl(sh.node.instant(), b.inputs[env.Control], out)
	b.done(env.Control)
	sh.control = out
	sh.after(maxControlStep, func() {
		if sh.control == out {
			sh.finishControl()
		}
	})
}

func mayChangeTopology(in input) bool {
	return in.message != nil && (in.message.Kind == env.MsgTopology || in.message.Kind == env.MsgRegister)
}

// finishControl completes the step of the control shard, if one is in progress.
func (sh *simShards) finishControl() {
	if out := sh.control; out != nil {
		sh.control = nil
		c := sh.batch.core
		c.publish(out)
		if id := env.UnpublishedLink(c.env, &c.repair); id != "" {
			sh.node.sim.failf("the view of %s has an outdated link to %s", sh.node.id, id)
		}
		sh.perform(out)
	}
}

// handleNow makes the core handle the event of w, if that is still queued. A Cluster likewise
// syncs only after the core has seen that the Work is visible.
func (sh *simShards) handleNow(w *Work) {
	b := &sh.batch
	isQueued := func() bool {
		return !sh.isStopped() && slices.ContainsFunc(b.inputs[w.Shard], func(in input) bool { return in.work == w })
	}
	if w.Shard == env.Control && isQueued() {
		sh.finishControl()
	}
	if isQueued() {
		b.step(w.Shard, sh.node.instant())
		sh.perform(&b.out)
	}
}

func (sh *simShards) perform(out *env.Output) {
	sh.batch.addTasks(out.Tasks)
	effects := slices.Clone(out.Effects)
	for i := range effects {
		effects[i].Message = slices.Clone(effects[i].Message)
	}
	out.Reset()
	if sh.node.perform(effects); !sh.isStopped() {
		sh.runSoon()
	}
}

// operation returns the operation with an ID, or nil.
func (n *simNode) operation(id uint64) env.Operation {
	return n.core.shards[env.ShardOfID(id)].env.Ops[id]
}

// shardOf returns the data shard of a key.
func (n *simNode) shardOf(key string) *shard {
	return n.core.shards[env.ShardOf(ring.PartitionOf([]byte(key)))]
}

// leads is linear.Leads for all shards.
func (n *simNode) leads(yield func(*cas.Lead, bool) bool) {
	for _, s := range n.core.shards {
		for l, isOp := range linear.Leads(s.linear) {
			if !yield(l, isOp) {
				return
			}
		}
	}
}

// operations returns the operations of all shards.
func (n *simNode) operations() (all []env.Operation) {
	for _, s := range n.core.shards {
		for _, op := range s.env.Ops {
			all = append(all, op)
		}
	}
	return all
}

// timers returns the number of timers of all shards.
func (n *simNode) timers() (count int) {
	for _, s := range n.core.shards {
		count += env.CountTimers(s.env)
	}
	return count
}

// configure changes the configuration of all shards that coordinate requests.
func (n *simNode) configure(change func(*Config)) {
	for _, s := range n.core.shards {
		change(&s.env.Config)
	}
}
