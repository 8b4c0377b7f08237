package replication

import (
	"math/rand/v2"
	"time"

	"kvd/replication/access"
	"kvd/replication/internal/env"
	"kvd/replication/internal/feedserver"
	"kvd/replication/internal/linear"
	"kvd/replication/internal/repair"
	"kvd/replication/internal/replica"
	"kvd/replication/internal/topology"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// Core is the logic of a cluster member as a deterministic state machine that consumes events and
// returns effects. It starts no goroutines, reads no clock, never blocks, and takes randomness only
// from its Config. A whole cluster can therefore be simulated reproducibly in one goroutine. A
// Core is not safe for concurrent use.
type Core struct {
	// Core itself only connects the subsystems and dispatches events to them. Step runs its shards
	// one after the other, whereas a Cluster runs them concurrently.

	// The control shard. Its lock also covers the other fields of this group, and Counts.
	shard
	topology   topology.Services
	repair     repair.Services
	feed       feedserver.Service
	duplicates map[ring.NodeID]duplicateID // duplicate node IDs
	health     healthState

	// Fixed after newCore.
	shards [1 + env.DataShards]*shard // by number
	modes  modeList

	batch batch // of Step

	Counts CoreCounts
}

// coreOptions is the part of a Core's configuration that is not public.
type coreOptions struct {
	copied bool // see env.Env.Copied
	off    env.Switches
	modes  modeList      // take precedence over the built-in modes
	guard  *access.Guard // receives the users; nil for one of the core's own
	// isConcurrent gives each shard its own counters. Core.Counts then has those of the control
	// shard only.
	isConcurrent bool
}

// NewCore returns a core for a replica that has claimed its store.
func NewCore(cfg Config, r *Replica) *Core {
	return newCore(cfg, (*replica.Replica)(r), coreOptions{})
}

func newCore(cfg Config, r *replica.Replica, o coreOptions) *Core {
	c := &Core{duplicates: make(map[ring.NodeID]duplicateID), modes: allModes(o.modes)}
	e := env.New(cfg, r, &c.Counts, o.off)
	c.core, c.env, e.Copied = c, e, o.copied
	gate, catchUp := c.topology.Manager.Gate(e), &c.repair.CatchUp
	c.addModes(env.Guards{Gate: gate, CatchUp: catchUp, Backoff: &c.repair.Backoff})
	c.topology.Init(e, topology.Hooks{PlacementChanged: c.placementChanged, Serve: c.serveAgain},
		catchUp, c.linear)
	if o.guard == nil {
		o.guard = access.NewGuard(nil)
	}
	c.topology.Users.Start(o.guard)
	c.repair.Init(e, &c.topology.Reports, linearShards{c.linear, c})
	c.feed.Init(e, catchUp)
	c.health.isCopy = e.IsRestored()

	c.router.add(env.Routes{Messages: env.MessageHandlers{env.MsgClock: e.Clocks.Message}})
	c.router.add(c.topology.Routes())
	c.router.add(c.repair.Routes())
	c.router.add(c.feed.Routes())

	e.Publish(&c.repair)
	c.shards[env.Control] = &c.shard
	for number := uint8(1); number <= env.DataShards; number++ {
		counts := &c.Counts
		if o.isConcurrent {
			counts = new(CoreCounts)
		}
		// The randomness of a data shard only has to differ from that of the other nodes.
		seed := uint64(cfg.Self.Number())<<32 | uint64(cfg.Incarnation)
		c.shards[number] = c.newShard(number, counts, rand.New(rand.NewPCG(seed, uint64(number))))
	}
	c.batch = c.newBatch(&c.Counts)
	return c
}

// batch is what one goroutine needs in order to run the shards of a Core.
type batch struct {
	inbox
	out       env.Output
	stateless *shard
}

// newBatch returns an empty batch whose stateless shard updates counts.
func (c *Core) newBatch(counts *CoreCounts) batch {
	return batch{inbox: inbox{core: c}, stateless: c.newShard(env.Stateless, counts, nil)}
}

// controlInterval is the longest time between two steps of the control shard while other shards are
// busy. Its subsystems react to what requests leave in the replica, such as hints.
const controlInterval = 20 * time.Millisecond

// step runs one shard on its inputs, and appends the effects and tasks to b.out. It returns the
// earliest time at which a shard that it has affected needs a tick.
func (b *batch) step(number uint8, now Instant) (wakeAt time.Duration) {
	c, inputs := b.core, b.inputs[number]
	wakeAt = now.Since + controlInterval
	switch number {
	case env.Control:
		c.stepControl(now, inputs, &b.out)
		b.done(number)
		return c.NextWake()
	case env.Stateless:
		b.stateless.stepStateless(now, inputs, &b.out)
	default:
		c.shards[number].stepData(now, inputs, &b.out)
		wakeAt = min(wakeAt, c.shards[number].wakeAt.get())
	}
	b.done(number)
	c.wakeAt.lower(now.Since + controlInterval)
	return wakeAt
}

// takeTasks moves the tasks that the steps have posted to the inbox.
func (b *batch) takeTasks() {
	b.addTasks(b.out.Tasks)
	clear(b.out.Tasks)
	b.out.Tasks = b.out.Tasks[:0]
}

// sendConfirms turns the queued Confirms into effects. A read that first needs the local store
// queues its Confirm in a later step, so the caller waits until no inputs are left.
func (b *batch) sendConfirms(now Instant) {
	if len(b.out.Confirms) == 0 {
		return
	}
	s := b.stateless
	s.begin(now, &b.out)
	s.env.Refresh()
	s.linear.SendConfirms()
	s.end(nil, &b.out)
}

// Step processes one event. The returned effects are valid until the next call to Step.
func (c *Core) Step(now Instant, e Event) []Effect { return c.stepAll(now, e) }

// stepAll is Step for a batch of events.
func (c *Core) stepAll(now Instant, events ...Event) []Effect {
	b := &c.batch
	b.out.Reset()
	for i := range events {
		b.add(now, &events[i])
	}
	for b.addDue(now); b.pending != 0; b.takeTasks() {
		b.step(b.next(), now)
	}
	b.sendConfirms(now)
	return b.out.Effects
}

// NextWake returns the latest time at which the core needs an EventTick.
func (c *Core) NextWake() time.Duration {
	next := env.Never
	for _, s := range c.shards {
		next = min(next, s.wakeAt.get())
	}
	return next
}

// stepControl runs one step of the control shard, and appends its effects to out.
func (c *Core) stepControl(now Instant, inputs []input, out *env.Output) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.runControl(now, inputs, out)
	c.publish(out)
}

// runControl is the first half of stepControl. The other shards still have the previous view.
func (c *Core) runControl(now Instant, inputs []input, out *env.Output) {
	c.begin(now, out)
	if c.env.Now.Since >= c.env.Members.Next() {
		c.env.BeforeGossip()
	}
	c.dispatch(inputs)
	c.env.WakeDue()
	c.topology.Tick()
	feedNext := c.feed.Tick()
	c.repair.Tick()
	c.env.Clocks.Tick()
	c.repair.Expiry.Tick()
	modesNext := c.tickModes()
	c.tickHealth()
	c.wakeAt.set(min(c.env.NextTimer(), c.env.Clocks.NextWake(), c.topology.NextWake(),
		c.repair.NextWake(), modesNext, feedNext))
	c.end(inputs, out)
}

// publish is the second half of stepControl. A new topology is in all data shards when it returns,
// and so before the node stores or reports that topology.
func (c *Core) publish(out *env.Output) {
	if c.env.Publish(&c.repair) {
		for _, s := range c.shards[1:] {
			s.stepData(c.env.Now, nil, out)
		}
	}
}

func (c *Core) linkChanged(from ring.NodeID, up bool) {
	if !c.env.SetLinkUp(from, up) {
		return
	}
	if up {
		c.topology.Users.LinkUp(from)
		c.topology.Reports.Send(from)
		c.env.Clocks.LinkUp(from)
	} else {
		c.topology.Reports.LinkDown(from)
		c.repair.LinkDown(from)
	}
}

// placementChanged notifies the subsystems of the control shard of the members and owners that
// differ from before.
func (c *Core) placementChanged(before *ring.Placement) {
	removed, anyAdded := c.env.UpdateLinks(before)
	c.topology.MembersRemoved(removed)
	c.repair.MembersChanged(removed, anyAdded)
	for part := range ring.Partition(ring.Partitions) {
		if c.env.Place.Stamp(part) == before.Stamp(part) {
			continue
		}
		c.router.ownersChanged(part, before)
		c.repair.OwnersChanged(part, before.Owners(part), c.env.Place.Owners(part))
	}
	c.repair.PlacementApplied()
}

// checkSender reports whether the sender of a message is a member of this cluster, and records that
// it is alive. It handles MsgRecovery itself, which may come from any generation.
func (c *Core) checkSender(from ring.NodeID, m *env.Message) bool {
	e := c.env
	switch {
	case m.Kind == env.MsgRecovery && m.Cluster == e.Config.Cluster:
		c.topology.Manager.HandleRecovery(from, m)
		return false
	case e.Links[from] == nil:
		c.Counts.Strangers++
		c.topology.Manager.NotifyFormerMember(from)
		return false
	case m.Cluster != e.Mark:
		c.topology.Manager.OtherMark(from)
		return false
	}
	// This node's topology may be the outdated one, so reports and topologies are still accepted. A
	// chosen topology is valid whichever node sends it.
	if e.Links[from].IsExcluded() && m.Kind != env.MsgReport && m.Kind != env.MsgTopology {
		e.SendTopology(from) // so that it learns that it must stop
		return false
	}
	e.SetStanding(from, env.Accepting)
	e.Members.Heard(e.Now.Since, from)
	e.Touch(from)
	if m.Kind == env.MsgGossip {
		e.BeforeGossip()
	}
	return true
}

// promised passes a Paxos promise to the control shard. A data shard receives the same message, and
// is the one that counts it and reacts if it is invalid.
func (c *Core) promised(from ring.NodeID, m *env.Message) {
	if c.isFromMember(from, m) && m.Epoch == c.env.Place.Stamp(m.Part) {
		c.linear.Promised(from, m)
	}
}

// serveAgain returns a request that has waited in the control shard to its data shard.
func (c *Core) serveAgain(from env.Origin, raw []byte, deadline time.Duration) {
	op, err := wire.DecodeOp(raw)
	number := shardOfOp(&op)
	c.env.Post(number, func() { c.shards[number].serve(from, &op, err, raw, deadline) })
}

// linearShards implements repair.Linear. The leader of a partition is in its data shard.
type linearShards struct {
	*linear.Mode // of the control shard
	core         *Core
}

func (l linearShards) ExpireKey(part ring.Partition, key []byte) {
	l.inShardOf(part, func(m *linear.Mode) { m.ExpireKey(part, key) })
}

func (l linearShards) IsExpiring(part ring.Partition, key []byte) (isExpiring bool) {
	l.inShardOf(part, func(m *linear.Mode) { isExpiring = m.IsExpiring(part, key) })
	return isExpiring
}

// inShardOf runs a step of a data shard within a step of the control shard.
func (l linearShards) inShardOf(part ring.Partition, run func(*linear.Mode)) {
	s, control := l.core.shards[env.ShardOf(part)], l.core.env
	s.stepData(control.Now, []input{{task: func() { run(s.linear) }}}, &control.Output)
}
