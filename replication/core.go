package replication

import (
	"time"

	"kvd/replication/internal/env"
	"kvd/replication/internal/linear"
	"kvd/replication/internal/quorum"
	"kvd/replication/internal/repair"
	"kvd/replication/internal/replica"
	"kvd/replication/internal/topology"
	"kvd/replication/ring"
)

// Core is the logic of a cluster member as a deterministic state machine that consumes events and
// returns effects. It starts no goroutines, reads no clock, never blocks, and takes randomness only
// from Config.Rand. A whole cluster can therefore be simulated reproducibly in one goroutine. A
// Core is not safe for concurrent use.
type Core struct {
	// Core itself only connects the subsystems and dispatches events to them.
	env      *env.Env
	topology topology.Services
	repair   repair.Services
	linear   *linear.Mode // also in router; explain queries its acceptor
	router   router

	modesNext time.Duration // when the modes need their next tick
	// received is the message being dispatched. A local variable would escape to the heap.
	received   env.Message
	served     map[env.Origin]bool         // requests forwarded by other nodes
	duplicates map[ring.NodeID]duplicateID // duplicate node IDs
	health     healthState

	Counts CoreCounts
}

// coreOptions is the part of a Core's configuration that is not public.
type coreOptions struct {
	copied bool // see env.Env.Copied
	off    env.Switches
	modes  []env.NewMode // take precedence over the built-in modes
}

// NewCore returns a core for a replica that has claimed its store.
func NewCore(cfg Config, r *Replica) *Core {
	return newCore(cfg, (*replica.Replica)(r), coreOptions{})
}

func newCore(cfg Config, r *replica.Replica, o coreOptions) *Core {
	c := &Core{served: make(map[env.Origin]bool), duplicates: make(map[ring.NodeID]duplicateID)}
	e := env.New(cfg, r, &c.Counts, o.off)
	c.env, e.Copied = e, o.copied
	gate, catchUp := &c.topology.Manager, &c.repair.CatchUp
	c.linear = linear.New(e, gate)
	c.topology.Init(e, topology.Hooks{PlacementChanged: c.placementChanged,
		RulesChanged: c.router.rulesChanged, Serve: c.serve}, catchUp, c.linear)
	c.repair.Init(e, &c.topology.Reports, c.linear)
	c.health.isCopy = e.IsRestored()

	c.router.add(env.Routes{
		Messages: env.MessageHandlers{env.MsgForward: c.forwardedHere,
			env.MsgForwarded: e.ForwardResponse, env.MsgClock: e.Clocks.Message},
		Work: env.WorkHandlers{env.ForExplain: c.explainWork},
	})
	c.router.add(c.topology.Routes())
	c.router.add(c.repair.Routes())
	for _, newMode := range o.modes {
		c.router.addMode(newMode(e, env.Guards{Gate: gate, ReadsCount: catchUp.ReadsCount}))
	}
	c.router.addMode(c.linear)
	c.router.addMode(quorum.New(e, catchUp, &c.repair.Backoff, gate, c.router.isUnclaimed))
	return c
}

// Step processes one event. The returned effects are valid until the next call to Step.
func (c *Core) Step(now Instant, e Event) []Effect {
	clear(c.env.Effects) // keep nothing alive
	c.env.Effects = c.stepAll(c.env.Effects[:0], now, []Event{e})
	return c.env.Effects
}

// stepAll is Step for a batch of events. It appends the effects to dst.
func (c *Core) stepAll(dst []Effect, now Instant, events []Event) []Effect {
	c.env.Now, c.env.Effects = now, dst
	c.env.Clocks.Observe(now)
	for i := range events {
		switch e := &events[i]; e.Kind {
		case EventRequest:
			c.request(*e)
		case EventMessage:
			c.message(e.From, e.Message)
		case EventWork:
			c.workDone(e.Work)
		case EventLink:
			c.linkChanged(e.From, e.Up)
		}
	}
	c.tick()
	c.received = env.Message{} // it aliases an event
	dst, c.env.Effects = c.env.Effects, nil
	return dst
}

// NextWake returns the latest time at which the core needs an EventTick.
func (c *Core) NextWake() time.Duration {
	return min(c.env.NextTimer(), c.env.Clocks.NextWake(), c.topology.NextWake(),
		c.repair.NextWake(), c.modesNext)
}

// tick runs the expired timers and the periodic tasks.
func (c *Core) tick() {
	c.env.WakeDue()
	c.topology.Tick()
	c.repair.Tick()
	c.env.Clocks.Tick()
	c.repair.Expiry.Tick()
	c.modesNext = env.Never
	for _, m := range c.router.modes {
		c.modesNext = min(c.modesNext, m.Tick())
	}
	c.tickHealth()
}

func (c *Core) linkChanged(from ring.NodeID, up bool) {
	if !c.env.SetLinkUp(from, up) {
		return
	}
	if up {
		c.topology.Reports.Send(from)
		c.env.Clocks.LinkUp(from)
	} else {
		c.topology.Reports.LinkDown(from)
		c.repair.LinkDown(from)
	}
}

// placementChanged notifies the subsystems of the members and owners that differ from before.
func (c *Core) placementChanged(before *ring.Placement) {
	removed, anyAdded := c.env.UpdateLinks(before)
	c.topology.MembersRemoved(removed)
	c.repair.MembersChanged(removed, anyAdded)
	for part := range ring.Partition(ring.Partitions) {
		if c.env.Place.Stamp(part) == before.Stamp(part) {
			continue
		}
		for _, m := range c.router.modes {
			m.OwnersChanged(part, before)
		}
		c.repair.OwnersChanged(part, before.Owners(part), c.env.Place.Owners(part))
	}
	c.repair.PlacementApplied()
}

// message validates and dispatches a peer message. It drops messages from other clusters, from
// non-members and for other partition epochs.
func (c *Core) message(from ring.NodeID, msg []byte) {
	var err error
	c.received, err = env.DecodeMessage(msg)
	e, m := c.env, &c.received
	handle := c.router.messages[m.Kind]
	switch {
	case err != nil, m.Kind >= env.FirstModeKind && handle == nil:
		c.Counts.Malformed++
		return
	case m.Kind == env.MsgRecovery && m.Cluster == e.Config.Cluster:
		c.topology.Manager.HandleRecovery(from, m)
		return
	case e.Links[from] == nil:
		c.Counts.Strangers++
		c.topology.Manager.NotifyFormerMember(from)
		return
	case m.Cluster != e.Mark:
		c.topology.Manager.OtherMark(from)
		return
	}
	// This node's topology may be the outdated one, so reports and topologies are still accepted. A
	// chosen topology is valid whichever node sends it.
	if e.Links[from].Replaced && m.Kind != env.MsgReport && m.Kind != env.MsgTopology {
		e.SendTopology(from) // so that it learns that it must stop
		return
	}
	e.SetStanding(from, env.Accepting)
	e.Members.Heard(e.Now.Since, from)
	if int(m.Kind) < len(c.Counts.Received) {
		c.Counts.Received[m.Kind]++
	}
	// MsgStale, which an older release sends if it has another member list, has no handler.
	if e.CheckEpoch(from, m) && handle != nil {
		handle(from, m)
	}
}

// workDone handles a Work event. A Work that needs a sync has two: when it is visible and when it
// is durable. The first is withheld while the Work awaits the sync of a batch, for the reason given
// in internal/quorum/batch.go.
func (c *Core) workDone(w *Work) {
	isLast := w.Result.Durable || w.Result.Err != nil
	if isLast {
		c.env.Replica.Finish(w)
	}
	if w.AwaitsSync() && !isLast {
		return
	}
	if w.AwaitsSync() && w.Kind == WorkUpdate { // deliver the withheld first event
		result := w.Result
		w.Result.Err, w.Result.Durable = nil, false
		c.deliver(w)
		w.Result = result
	}
	c.deliver(w)
}

// deliver passes the result of a Work to the subsystem that requested it.
func (c *Core) deliver(w *Work) {
	if w.Result.Err != nil {
		c.Counts.StoreErrors++
	}
	if handle := c.router.work[w.For]; handle != nil {
		handle(w)
	}
}
