package core

import (
	"bytes"
	"math/rand/v2"
	"sync/atomic"
	"time"

	"kvd/replication/access"
	"kvd/replication/internal/dynamo/repair"
	"kvd/replication/internal/feed/feedserver"
	"kvd/replication/internal/linear"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/internal/member/topology"
	"kvd/replication/internal/settled"
	"kvd/replication/ring"
	"kvd/replication/stats"
)

// Core connects the subsystems of a cluster member and dispatches events to them. Step runs the
// shards one after the other, and is not safe for concurrent use. Goroutines that each have a
// [Batch] can run the shards concurrently. The package comment describes the shards. A step is one
// call into a shard, which handles some events and returns effects.
type Core struct {
	// The control shard. Its lock also covers the other fields of this group, and Counts.
	Shard
	Topology   *topology.Services
	Repair     *repair.Services
	feed       feedserver.Service
	duplicates map[ring.NodeID]duplicateID // IDs that several nodes use; see NoteDuplicate
	health     healthState
	FullCaches FullCaches
	// startEffects are those of New, such as storage work. The first step returns them.
	startEffects []env.Effect

	// Fixed after New.
	Shards [1 + env.DataShards]*Shard // by number
	modes  modeList

	settledBackoff  settled.Backoff
	settledTurns    settled.Turns
	publishedCaches atomic.Pointer[parsedCaches] // see Caches

	batch Batch // of Step

	Counts stats.Counts
}

// Options is the part of a Core's configuration that is not public.
type Options struct {
	Copied bool // see env.Env.Copied
	Off    env.Switches
	Modes  []env.ModeSpec // take precedence over the built-in modes
	Guard  *access.Guard  // receives the users; if nil, New creates a guard
	// IsConcurrent gives each shard its own counters. Core.Counts then has those of the control
	// shard only.
	IsConcurrent bool
}

// New returns a core for a replica that has claimed its store for this node and cluster.
func New(cfg env.Config, r *replica.Replica, o Options) *Core {
	c := &Core{Topology: new(topology.Services), Repair: new(repair.Services),
		duplicates: make(map[ring.NodeID]duplicateID), modes: allModes(o.Modes)}
	e := env.New(cfg, r, &c.Counts, o.Off)
	c.core = c
	c.Env = e
	e.Copied = o.Copied

	// Connect the subsystems of the control shard to each other.
	gate := c.Topology.Manager.Gate(e)
	catchUp := &c.Repair.CatchUp
	c.addModes(env.Guards{Gate: gate, CatchUp: catchUp, Backoff: &c.Repair.Backoff})

	hooks := topology.Hooks{PlacementChanged: c.placementChanged, Serve: c.serveInOwnShard}
	c.Topology.Init(e, hooks, catchUp, c.Linear)

	if o.Guard == nil {
		o.Guard = access.NewGuard(nil)
	}
	c.Topology.Users.Start(o.Guard)
	c.Repair.Init(e, &c.Topology.Reports, linearShards{c})
	c.Linear.UseStreams(c.Repair.Recoveries.Fetch)
	c.feed.Init(e, catchUp)
	c.health.isCopy = e.IsRestored()

	// Register their handlers.
	c.router.add(env.Routes{Messages: env.MessageHandlers{env.MsgClock: e.Clocks.Message,
		env.MsgCacheFull: c.cacheFull, env.MsgCheckpoint: c.checkpoint,
		env.MsgStopping: e.StoppingMessage}})
	c.router.add(c.Topology.Routes())
	c.router.add(c.Repair.Routes())
	c.router.add(c.feed.Routes())

	e.Publish(c.Repair)
	c.Shards[env.Control] = &c.Shard
	for number := uint8(1); number <= env.DataShards; number++ {
		counts := &c.Counts
		if o.IsConcurrent {
			counts = new(stats.Counts)
		}
		// The randomness of a data shard only has to differ from that of the other nodes.
		seed := uint64(cfg.Self.Number())<<32 | uint64(cfg.Incarnation)
		c.Shards[number] = c.newShard(number, counts, rand.New(rand.NewPCG(seed, uint64(number))))
	}
	c.batch = c.NewBatch(&c.Counts)
	c.startEffects = e.Effects
	return c
}

// Step processes one event. The returned effects are valid until the next call to Step.
func (c *Core) Step(now env.Instant, e env.Event) []env.Effect { return c.StepAll(now, e) }

// StepAll is Step for a batch of events.
func (c *Core) StepAll(now env.Instant, events ...env.Event) []env.Effect {
	b := &c.batch
	b.Out.Reset()
	for i := range events {
		b.Add(now, &events[i])
	}
	// A step can post tasks to other shards, which then need a step too.
	for b.addDue(now); b.pending != 0; b.TakeTasks() {
		b.Step(b.Next(), now)
	}
	b.SendConfirms(now)
	return b.Out.Effects
}

// NextWake returns the latest time at which the core needs an EventTick.
func (c *Core) NextWake() time.Duration {
	next := env.Never
	for _, s := range c.Shards {
		next = min(next, s.wakeAt.Get())
	}
	return next
}

// stepControl runs one step of the control shard, and appends its effects to out.
func (c *Core) stepControl(now env.Instant, inputs []input, out *env.Output) {
	c.Mutex.Lock()
	defer c.Mutex.Unlock()
	c.runControl(now, inputs, out)
	c.publish(out)
}

// runControl is the first half of stepControl. The other shards still have the previous view.
func (c *Core) runControl(now env.Instant, inputs []input, out *env.Output) {
	// The lateness of this step shows whether the node is short of CPU time; see Env.NoteTimer.
	due := max(c.wakeAt.Get(), c.Env.Now.Since) // 0 in the first step
	c.begin(now, out)
	c.Env.Effects = append(c.Env.Effects, c.startEffects...)
	c.startEffects = nil
	if due > 0 {
		c.Env.NoteTimer(due)
	}
	if c.Env.Now.Since >= c.Env.Members.Next() {
		c.Env.BeforeGossip() // tells the failure detector which peers the other shards heard
	}

	c.dispatch(inputs)
	c.Env.WakeDue()
	c.Topology.Tick()
	feedNext := c.feed.Tick()
	c.Repair.Tick()
	c.Env.Clocks.Tick()
	c.Repair.Expiry.Tick()
	modesNext := c.tickModes()
	c.tickHealth()
	cachesNext := c.FullCaches.tick(c.Env, len(c.Caches()) > 0)
	c.wakeAt.Set(min(c.Env.NextTimer(), c.Env.Clocks.NextWake(), c.Topology.NextWake(),
		c.Repair.NextWake(), modesNext, feedNext, cachesNext))
	c.Env.ExpectControlStep(c.wakeAt.Get())
	c.end(inputs, out)
}

// publish is the second half of stepControl. A new topology is in all data shards when it returns,
// and so before the node stores or reports that topology.
func (c *Core) publish(out *env.Output) {
	if c.Env.Publish(c.Repair) {
		for _, s := range c.Shards[1:] {
			s.stepData(c.Env.Now, nil, out)
		}
	}
}

// LinkChanged notifies the subsystems of the control shard that a peer has connected or
// disconnected.
func (c *Core) LinkChanged(from ring.NodeID, up bool) {
	if !c.Env.SetLinkUp(from, up) {
		return
	}
	c.Topology.Reports.LinkChanged(from)
	if up {
		c.Topology.Users.LinkUp(from)
		c.Topology.Reports.Send(from)
		c.Topology.Histories.Announce(from)
		c.Env.Clocks.LinkUp(from)
	} else {
		c.Repair.LinkDown(from)
	}
}

// placementChanged notifies the subsystems of the control shard of the members and owners that
// differ from before.
func (c *Core) placementChanged(before *ring.Placement) {
	removed, anyAdded := c.Env.UpdateLinks(before)
	c.Topology.MembersRemoved(removed)
	c.Repair.MembersChanged(removed, anyAdded)
	for part := range ring.Partition(ring.Partitions) {
		if c.Env.Place.EpochOf(part) == before.EpochOf(part) {
			continue
		}
		c.router.ownersChanged(part, before)
		c.Repair.OwnersChanged(part, before.Owners(part), c.Env.Place.Owners(part))
	}
	c.Repair.PlacementApplied()
}

// checkSender reports whether the sender of a message is a member of this cluster, and records that
// it is alive. A forced recovery starts a new generation of the cluster, and messages from other
// generations are rejected. The exception is MsgRecovery, which checkSender handles itself.
func (c *Core) checkSender(from ring.NodeID, m *env.Message) bool {
	e := c.Env
	switch {
	case m.Kind == env.MsgRecovery && m.Cluster == e.Config.Cluster:
		c.Topology.Manager.HandleRecovery(from, m)
		return false
	case e.Links[from] == nil:
		// The sender is not a member.
		c.Counts.FromNonMembers++
		c.Topology.Manager.NotifyFormerMember(from)
		return false
	case m.Cluster != e.Mark: // Mark combines the cluster ID and the generation
		// The sender belongs to another cluster, or to another generation of this one.
		c.Topology.Manager.OtherMark(from)
		return false
	}

	// A member is excluded if it runs on a replaced disk, or on a version that lacks the feature
	// level. This node's topology may be the outdated one, so reports and topologies are still
	// accepted. A chosen topology is valid whichever node sends it.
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
	if c.isFromMember(from, m) && m.Epoch == c.Env.Place.EpochOf(m.Part) {
		c.Linear.Promised(from, m)
	}
}

func (c *Core) cacheFull(from ring.NodeID, _ *env.Message) {
	c.FullCaches.announced(from, c.Env.Now.Since)
}

// checkpoint passes a validated message to the shell (cluster.Cluster), because checkpoints are
// file operations.
func (c *Core) checkpoint(from ring.NodeID, m *env.Message) {
	c.Env.Effects = append(c.Env.Effects,
		env.Effect{Kind: env.EffectCheckpoint, To: from, Message: bytes.Clone(m.Body)})
}

// linearShards implements repair.Linear. The leader of a partition is in its data shard.
type linearShards struct{ core *Core }

func (l linearShards) ExpireKey(part ring.Partition, key []byte) {
	l.inShardOf(part, func(m *linear.Mode) { m.ExpireKey(part, key) })
}

func (l linearShards) IsExpiring(part ring.Partition, key []byte) (isExpiring bool) {
	l.inShardOf(part, func(m *linear.Mode) { isExpiring = m.IsExpiring(part, key) })
	return isExpiring
}

// inShardOf runs a step of a data shard within a step of the control shard.
func (l linearShards) inShardOf(part ring.Partition, run func(*linear.Mode)) {
	s := l.core.Shards[env.ShardOf(part)]
	control := l.core.Env
	s.stepData(control.Now, []input{{task: func() { run(s.Linear) }}}, &control.Output)
}
