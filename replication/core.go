package replication

import (
	"math/rand/v2"
	"time"

	"kvd/replication/internal/replica"
	"kvd/replication/internal/stats"
	"kvd/replication/register"
	"kvd/replication/ring"
	"kvd/replication/version"
)

// Instant is a point in time as a node sees it. Since is the monotonic time since the node started.
// WallMillis is the wall clock in Unix milliseconds. It may jump, and is used only to break ties,
// to schedule the one-second pauses of rebalancing, and to expire values.
type Instant struct {
	Since      time.Duration
	WallMillis int64
}

// EventKind is the type of an Event.
type EventKind uint8

const (
	EventTick    EventKind = iota + 1 // time has passed
	EventRequest                      // a client request arrived
	EventMessage                      // a peer message arrived
	EventWork                         // the store completed Work
	EventLink                         // a peer connected or disconnected
)

// Event is an input of a Core. Request and Message need to be valid only during the call to Step.
type Event struct {
	Kind     EventKind
	Token    uint64        // request: identifies it in the response
	Request  []byte        // request: an encoded Op
	Deadline time.Duration // request: when the response is due
	From     ring.NodeID   // message, link
	Message  []byte        // message
	Up       bool          // link
	Work     *Work         // work
}

// Class is the traffic class of a peer message.
type Class uint8

const (
	ClassRequest Class = iota // a client is waiting for the result
	ClassBulk                 // repair and streaming; lowest priority
	ClassGossip               // small, may be lost
)

// EffectKind is the type of an Effect.
type EffectKind uint8

const (
	EffectSend    EffectKind = iota + 1 // send Message to To
	EffectWork                          // execute Work, then report an EventWork
	EffectAnswer                        // respond to the request Token
	EffectMembers                       // the other members are now Members
)

// Effect is an action that a Core asks its caller to perform. The caller may retain Message, Answer
// and Work.
type Effect struct {
	Kind    EffectKind
	To      ring.NodeID
	Class   Class
	Message []byte
	Work    *Work
	Token   uint64
	Answer  []byte
	Members []ring.Member
}

// Config configures a Core. A zero duration selects the default.
type Config struct {
	Self      ring.NodeID
	Placement *ring.Placement
	Cluster   uint64 // cluster ID; messages with another ID are rejected
	// Incarnation is the node's incarnation number. It must be durable before NewCore is called.
	Incarnation uint32
	// Fresh means that the node started with an empty disk and does not know its previous
	// incarnation yet. It accepts no writes until its peers report it, or FreshWait has passed.
	Fresh bool
	// Empty means that the store holds no data yet.
	Empty bool
	// Behind means that the node is catching up after this or an earlier start with an empty disk.
	// Its reads do not count toward a quorum until it has received the missing data.
	Behind bool
	// Disk is the disk ID under which the node votes (see package register), or 0 for none.
	Disk uint64
	// DataBytes estimates the size of the store. It is nil if the size is unknown.
	DataBytes func() int64
	// Requests returns the latency histogram of client requests. It may be nil.
	Requests func() RequestTimes
	// Topology is the topology in Known, or nil for a cluster with a fixed placement.
	Topology *ring.Topology
	// Known is the latest register value that the node knows to be chosen, or the bootstrap value.
	// It is zero if the node knows neither.
	Known  register.Value
	Rand   *rand.Rand
	Policy func(key []byte) version.Policy // for buckets without a rule in Topology
	// MaxPending limits client requests in flight; further ones are rejected. Default 4096.
	MaxPending int
	// GossipInterval is the time between heartbeats. Default 1 s.
	GossipInterval time.Duration
	// SyncInterval is the time between anti-entropy rounds, each with one peer. Default 1 s.
	SyncInterval time.Duration
	// SettleTime is how long anti-entropy waits after a partition's last change. Default 2 s.
	SettleTime time.Duration
	// CollectInterval is the time between scans for tombstones to purge. CollectGrace is how long
	// all nodes must have been up and a tombstone unchanged before it is purged; it must exceed the
	// lifetime of any message. Defaults 1 min and 10 min.
	CollectInterval, CollectGrace time.Duration
	// ClockGrace is how long after a start or a clock jump the node refrains from purging expired
	// values. Default 10 min.
	ClockGrace time.Duration
	// HintAge is how long a node may be down before replicas stop storing new hints for it and rely
	// on anti-entropy instead. Fallback replicas continue to store hints. Default 3 h.
	HintAge time.Duration
	// FreshWait: see Fresh. Default 10 s.
	FreshWait time.Duration

	copied bool // the store was copied from a disk that was still catching up
	off    switches
}

// switches disable mechanisms, so that tests can show that each one is needed.
type switches struct {
	hints, readRepair, trees, sloppy, confirm, collect bool
}

func orElse[T int | time.Duration](v *T, def T) {
	if *v == 0 {
		*v = def
	}
}

func (c Config) withDefaults() Config {
	orElse(&c.MaxPending, 4096)
	orElse(&c.GossipInterval, time.Second)
	orElse(&c.SyncInterval, time.Second)
	orElse(&c.SettleTime, 2*time.Second)
	orElse(&c.CollectInterval, time.Minute)
	orElse(&c.CollectGrace, 10*time.Minute)
	orElse(&c.ClockGrace, clockGrace)
	orElse(&c.HintAge, 3*time.Hour)
	orElse(&c.FreshWait, 10*time.Second)
	if c.Policy == nil {
		c.Policy = func([]byte) version.Policy { return version.KeepSiblings }
	}
	return c
}

// Core is the logic of a cluster member as a deterministic state machine that consumes events and
// returns effects. It starts no goroutines, reads no clock, never blocks, and takes randomness only
// from Config.Rand. A whole cluster can therefore be simulated reproducibly in one goroutine. A
// Core is not safe for concurrent use.
type Core struct {
	// Fixed after NewCore.
	cfg     Config
	self    ring.NodeID
	place   *ring.Placement
	replica *replica.Replica // only for in-memory state; I/O goes through Work

	members *Membership
	links   map[ring.NodeID]*link // never iterated, for determinism; use place.Members
	ops     map[uint64]operation
	flights map[flight]*getOp
	served  map[origin]bool // requests forwarded by other nodes
	timers  timers
	handoff map[ring.NodeID]*handoff
	sync    syncState
	collect collectState

	clocks   clocks
	sweep    expirySweep
	leveling leveling
	health   healthState

	now     Instant
	lastID  uint64
	pending int  // client requests in flight
	ready   bool // may assign dots
	// not ready until the peers have responded
	queryingIncarnation bool
	heardTurn           uint64 // latest topology version that a peer has reported
	// peers that have responded to that query
	answeredBy     map[ring.NodeID]bool
	minIncarnation uint32 // lower bound from the peers' responses
	raising        bool   // a WorkIncarnation is in progress
	// awaited lists the replicas to catch up with before local reads of a partition count.
	awaited      awaitedReplicas
	startedEmpty bool // the store has the catch-up marker
	// declaredDead is set if the node was removed from the topology without being decommissioned.
	declaredDead bool

	registered
	lines
	casState
	topology *ring.Topology
	encoded  []byte // encoding of known
	stored   uint64 // latest durable epoch; see topology_apply.go

	// non-members, and when each was last sent the topology
	nonMembers map[ring.NodeID]time.Duration
	reports    reports
	steering   steering

	askNext   time.Duration // earliest time of the next topology request
	storeNext time.Duration // when to retry storing the topology; 0: not needed

	toRetarget   []ring.Partition // partitions whose hints may need new targets
	nextRetarget time.Duration    // earliest time of the next WorkHeirs

	throttle   stats.Throttle
	pulls      int           // streams in progress
	pulling    bool          // tickBusy has a stream in progress
	nextPull   time.Duration // earliest time of the next tickBusy
	incoming   incomingMoves
	leaving    leaving
	standings  [3]int                      // number of peers with each standing
	duplicates map[ring.NodeID]duplicateID // duplicate node IDs
	effects    []Effect
	spare      []*Work // see newWork
	Counts     CoreCounts
}

// operation is an activity that spans several steps.
type operation interface {
	// wake is called at or after a time that the operation has passed to Core.wakeAt.
	wake(c *Core)
}

// NewCore returns a core for a replica that has claimed its store.
func NewCore(cfg Config, r *Replica) *Core { return newCore(cfg, (*replica.Replica)(r)) }

func newCore(cfg Config, r *replica.Replica) *Core {
	cfg = cfg.withDefaults()
	c := &Core{
		cfg:        cfg,
		self:       cfg.Self,
		place:      cfg.Placement,
		replica:    r,
		links:      make(map[ring.NodeID]*link),
		ops:        make(map[uint64]operation),
		flights:    make(map[flight]*getOp),
		served:     make(map[origin]bool),
		handoff:    make(map[ring.NodeID]*handoff),
		answeredBy: make(map[ring.NodeID]bool),
		duplicates: make(map[ring.NodeID]duplicateID),
		lastID:     uint64(cfg.Incarnation) << 32,
		ready:      !cfg.Fresh || len(cfg.Placement.Members) == 1,
		registered: registered{known: cfg.Known},
	}
	c.cfg.Policy = r.Policy
	if cfg.Topology != nil {
		rules := cfg.Topology.Rules()
		r.SetRules(rules)
	}
	var ids []ring.NodeID
	for _, m := range c.place.Members {
		ids = append(ids, m.ID)
		if m.ID != c.self {
			c.links[m.ID] = newLink()
		}
	}
	c.topology, c.encoded, c.stored = cfg.Topology, cfg.Known.AppendTo(nil), c.place.Epoch
	c.nonMembers = make(map[ring.NodeID]time.Duration)
	c.reports.of = make(map[ring.NodeID]*report)
	c.reports.own.parts = make(map[ring.Partition]*progress)
	c.initCas()
	c.queryingIncarnation = !c.ready
	c.initGeneration()
	c.members = c.newMembership(ids)
	c.sync.init(c)
	c.initCatchUp()
	c.initHealth()
	c.initRetarget()
	c.startBootstrap()
	return c
}

// Step processes one event. The returned effects are valid until the next call to Step.
func (c *Core) Step(now Instant, e Event) []Effect {
	clear(c.effects) // keep nothing alive
	c.effects = c.stepAll(c.effects[:0], now, []Event{e})
	return c.effects
}

// stepAll is Step for a batch of events. It appends the effects to dst.
func (c *Core) stepAll(dst []Effect, now Instant, events []Event) []Effect {
	c.now, c.effects = now, dst
	c.clocks.look(now)
	for i := range events {
		c.react(&events[i])
	}
	c.tick()
	dst, c.effects = c.effects, nil
	return dst
}

func (c *Core) react(e *Event) {
	switch e.Kind {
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

// NextWake returns the latest time at which the core needs an EventTick.
func (c *Core) NextWake() time.Duration {
	return min(c.timers.next(), c.nextGossip(), c.sync.next, c.collect.next, c.nextStep(),
		c.incoming.next, c.leaving.next, c.nextClocks(), c.nextSweep(), c.nextAcceptorRecovery())
}

// tick runs the expired timers and the periodic tasks.
func (c *Core) tick() {
	for {
		id, ok := c.timers.due(c.now.Since, c.runs)
		if !ok {
			break
		}
		c.ops[id].wake(c)
	}
	c.tickGossip()
	c.tickFence()
	c.tickReport()
	c.tickRebalance()
	c.tickStore()
	c.tickRetarget()
	c.tickHandoff()
	c.tickSync()
	c.tickThrottle()
	c.tickBusy()
	c.tickIncoming()
	c.tickLeave()
	c.tickCollect()
	c.tickClocks()
	c.tickSweep()
	c.tickAcceptorRecovery()
	c.tickHealth()
}

func (c *Core) newID() uint64 {
	c.lastID++
	return c.lastID
}

// begin registers an operation, so that messages, Work and timers with the ID reach it.
func (c *Core) begin(id uint64, op operation) { c.ops[id] = op }

func (c *Core) end(id uint64) { delete(c.ops, id) }

func (c *Core) runs(id uint64) bool { return c.ops[id] != nil }

// send emits a message, which the network may lose.
func (c *Core) send(to ring.NodeID, class Class, m *peerMessage) {
	stamp, _, isAbout := c.stampOf(m)
	if isAbout && c.place.Epoch > 1 && c.links[to] != nil {
		// The peer may otherwise reject the message. In epoch 1 all nodes have the same topology.
		c.sendTopology(to)
	}
	m.cluster, m.epoch = c.mark, stamp
	if m.kind == peerLine {
		m.cluster = c.cfg.Cluster
	}
	c.effects = append(c.effects, Effect{Kind: EffectSend, To: to, Class: class,
		Message: m.appendTo(make([]byte, 0, m.bytes()))})
}

func (c *Core) do(w *Work) {
	w.WallMillis, w.Stamp = c.now.WallMillis, c.place.Stamp(w.Part)
	c.effects = append(c.effects, Effect{Kind: EffectWork, Work: w})
}

// answer responds to a client request or to a forwarded request.
func (c *Core) answer(o origin, answer []byte) {
	if o.node == "" {
		c.pending--
		c.effects = append(c.effects, Effect{Kind: EffectAnswer, Token: o.token, Answer: answer})
		return
	}
	c.send(o.node, ClassRequest, &peerMessage{kind: peerForwarded, id: o.token, body: answer})
}

// origin is the source of a request: a client of this node, or a node that has forwarded it.
type origin struct {
	node  ring.NodeID // "" for a client
	token uint64
}

// reachable reports whether a node is connected and not Down.
func (c *Core) reachable(id ring.NodeID) bool {
	if id == c.self {
		return true
	}
	l := c.links[id]
	return l != nil && l.up && c.verdict(id) != Down
}

func (c *Core) linkChanged(from ring.NodeID, up bool) {
	l := c.links[from]
	if l == nil {
		return
	}
	l.up, l.since = up, c.now.Since
	l.outstanding, l.told = 0, 0 // messages in flight are lost
	if up {
		l.replied(c.now.Since) // the handshake is a round trip
		c.setStanding(from, accepting)
		c.sendReport(from)
		c.clockLinkUp(from)
	} else {
		c.connectionBroke(from)
		c.collect.resetAllUp()
	}
}

// message validates and dispatches a peer message. It drops messages from other clusters, from
// non-members and for other partition epochs.
func (c *Core) message(from ring.NodeID, msg []byte) {
	m, err := decodePeerMessage(msg)
	switch {
	case err != nil:
		c.Counts.Malformed++
		return
	case m.kind == peerLine && m.cluster == c.cfg.Cluster:
		c.recoveryMessage(from, &m)
		return
	case c.links[from] == nil:
		c.Counts.Strangers++
		c.notifyFormerMember(from)
		return
	case m.cluster != c.mark:
		c.otherMark(from)
		return
	}
	// This node's topology may be the outdated one, so reports and topologies are still accepted. A
	// chosen topology is valid whichever node sends it.
	if c.links[from].replaced && m.kind != peerReport && m.kind != peerTopology {
		c.sendTopology(from) // so that it learns that it must stop
		return
	}
	c.setStanding(from, accepting)
	c.heard(from)
	c.Counts.received(m.kind)
	if !c.checkEpoch(from, &m) {
		return
	}
	switch m.kind {
	case peerWrite:
		c.peerWrite(from, &m)
	case peerWriteAck:
		c.writeAck(from, &m)
	case peerRead:
		c.peerRead(from, &m)
	case peerReadAck:
		c.readAck(from, &m)
	case peerForward:
		c.forwardedHere(from, &m)
	case peerForwarded:
		c.forwardAnswered(from, &m)
	case peerGossip:
		c.gossip(from, &m)
	case peerStale:
		// Sent by an older release with another member list. It is only counted.
	case peerSummary, peerRoots, peerLeaves, peerDigests, peerWant:
		c.syncMessage(from, &m)
	case peerCollect, peerCollected, peerForget:
		c.collectMessage(from, &m)
	case peerScan, peerScanDigest:
		c.peerScan(from, &m)
	case peerPage, peerPageDigest:
		c.scanPage(from, &m)
	case peerRegister:
		c.registerMessage(from, &m)
	case peerTopology:
		c.topologyMessage(from, &m)
	case peerReport:
		c.reportMessage(from, &m)
	case peerCas, peerRecords, peerCopies:
		c.casMessage(from, &m)
	case peerClock:
		c.clockMessage(from, &m)
	case peerPull:
		c.peerPull(from, &m)
	case peerPulled, peerPulledCold:
		c.pulled(from, &m)
	}
}

// passOn routes a completed Work to the operation that requested it.
func (c *Core) passOn(w *Work) {
	if w.Result.Err != nil {
		c.Counts.StoreErrors++
	}
	switch w.For {
	case forPut:
		if op, ok := c.ops[w.ID].(*putOp); ok {
			op.stored(c, w)
		}
	case forGet:
		switch op := c.ops[w.ID].(type) {
		case *getOp:
			op.localRead(c, w)
		case *prereadOp:
			op.localRead(c, w)
		case *explainOp:
			op.has(c, c.self, w.Result.Object, ackOf(w.Result.Err))
		}
	case forRepair:
		if op, ok := c.ops[w.ID].(*getOp); ok {
			op.localRepair(c, w)
		}
	case forPeerWrite:
		c.peerWritten(w)
	case forPeerRead:
		c.peerHasRead(w)
	case forHandoff:
		c.handoffWork(w)
	case forSync:
		c.syncWork(w)
	case forCollect:
		c.collectWork(w)
	case forScan:
		c.scanWork(w)
	case forIncarnation:
		c.incarnationRaised(w)
	case forVote:
		c.voted(w)
	case forFence:
		c.fenceStored(w)
	case forExpiry:
		c.sweepStepDone(w)
	case forRelist:
		c.relisted(w)
	case forRetarget:
		c.hintsRetargeted(w)
	case forTopology:
		c.topologyStored(w)
	case forBootstrap:
		c.bootstrapValueStored(w)
	case forPull:
		c.pullWork(w)
	case forLeaving:
		c.pageLeft(w)
	case forBucket:
		c.held(w)
	case forCas, forAcceptorRecovery, forRecords, forCopies:
		c.casWork(w)
	}
}
