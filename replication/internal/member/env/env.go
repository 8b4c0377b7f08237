package env

import (
	"encoding/json"
	"time"

	"kvd/replication/internal/dynamo/gossip"
	"kvd/replication/internal/dynamo/verdict"
	"kvd/replication/internal/member/replica"
	"kvd/replication/internal/register"
	"kvd/replication/ring"
	"kvd/replication/stats"
	"kvd/replication/wire"
)

// Env is the environment that the subsystems of one shard share. It is not safe for concurrent use.
type Env struct {
	// Fixed after New.
	Config Config
	Off    Switches // the mechanisms that a test has disabled
	Copied bool     // the store was copied from a disk that was still catching up; see cluster.go
	// AreAllCopies means that every member has been found on a copy of its disk; see IsReplaced.
	AreAllCopies bool
	Self         ring.NodeID
	Replica      *replica.Replica // only for in-memory state; I/O goes through Do
	Counts       *stats.Counts
	Shard        uint8 // the number of this shard; see shard.go
	shared       *shared
	initial      Config // for NewShard, because the control shard changes Config

	Now Instant // time of the current step

	// The current topology. Only package topology changes these fields, in the control shard. The
	// other shards copy them from view, as they do Ready and Links.
	view     *View
	Known    register.Value  // latest chosen value of the topology register, or the bootstrap value
	Topology *ring.Topology  // decoded from Known
	Encoded  []byte          // encoding of Known
	Place    *ring.Placement // the members, and the owners of each partition
	Stored   uint64          // the epoch of the latest topology that is durable
	Mark     uint64          // identifies cluster and generation in message headers
	// Ready is set once the node knows its incarnation, and may therefore assign dots, the IDs of
	// writes. It is not the readiness that health checks report; see stats.NodeHealth.
	Ready bool

	Links  map[ring.NodeID]*Link // for a deterministic order, iterate over Place.Members
	Clocks Clocks
	slow   verdict.Evidence // against the slow node, if any, in the latest View

	// Only in the control shard.
	Members   *gossip.Membership
	touched   touchedLinks
	Standings [3]int         // number of peers with each Standing
	Throttle  stats.Throttle // limits the rate of partition transfers
	// StartedEmpty is set from a start with an empty disk until the node has received its data from
	// its peers and the topology records the disk, even across restarts. repair.CatchUp clears it.
	StartedEmpty bool
	HeardVersion uint64 // latest topology version that this node has had to ask a peer for
	// Losses has the partitions of Topology.Losses, and those that the topology will add when it
	// records the new disks that this node knows of. See HasLoss.
	Losses ring.PartitionSet

	backups      map[ring.NodeID]Backup // see backups.go
	resignations map[ring.Partition]resignation

	Ops    map[uint64]Operation // in progress, by ID
	timers timers
	lastID uint64
	Output // of the current step
}

// New returns the environment of the control shard of a node that has just started. The subsystems
// update counts.
func New(cfg Config, r *replica.Replica, counts *stats.Counts, off Switches) *Env {
	e := &Env{
		Config: cfg.withDefaults(), Off: off, Self: cfg.Self, Replica: r, Counts: counts,
		Known: cfg.Known, Topology: cfg.Topology, Encoded: cfg.Known.AppendTo(nil),
		Place: cfg.Placement, Stored: cfg.Placement.Epoch,
		Ready:        !cfg.Fresh || len(cfg.Placement.Members) == 1,
		StartedEmpty: cfg.Behind,
		Links:        make(map[ring.NodeID]*Link),
		Ops:          make(map[uint64]Operation),
		lastID:       uint64(cfg.Incarnation) << 32,
	}

	e.Config.Policy = r.Policy
	e.Clocks.env = e
	e.initial = e.Config
	e.shared = &shared{control: e}
	e.shared.view.Store(new(View))
	e.touched.isAll = true
	r.SetRules(cfg.Topology.Rules())

	var ids []ring.NodeID
	for _, m := range e.Place.Members {
		ids = append(ids, m.ID)
		if m.ID != e.Self {
			e.Links[m.ID] = newLink()
		}
	}

	e.markRemoteLinks()
	e.Members = gossip.New(e.Self, ids, cfg.Incarnation, e.Config.GossipInterval, cfg.Rand)
	e.Members.SetConfirmation(!off.Confirm)
	e.Members.SetUndecided(!e.Ready)
	return e
}

// Operation is an activity that spans several steps. See Env.Begin.
type Operation interface {
	// Wake is called at or after a time that the operation has passed to Env.WakeAt.
	Wake(e *Env)
}

// NewID returns an ID for an operation or a message. Its upper half is the node's incarnation, and
// its lowest bits route a response to this shard; see ShardOfID.
func (e *Env) NewID() uint64 {
	e.lastID += IDStep
	return e.lastID
}

// Begin registers an operation, so that messages, Work and timers with the ID reach it.
func (e *Env) Begin(id uint64, op Operation) { e.Ops[id] = op }

// End unregisters an operation. Its timers are then ignored.
func (e *Env) End(id uint64) { delete(e.Ops, id) }

// runs reports whether an operation has begun and not yet ended.
func (e *Env) runs(id uint64) bool { return e.Ops[id] != nil }

// Send emits a message, which the network may lose.
func (e *Env) Send(to ring.NodeID, class Class, m *Message) {
	if e.IsCutOff(m.Kind) {
		return
	}
	// isAbout is set if the message concerns one partition; see epoch.go.
	epoch, _, isAbout := e.epochOf(m)
	if isAbout && e.Place.Epoch > 1 && e.Links[to] != nil {
		// The peer may otherwise reject the message. In epoch 1 all nodes have the same topology.
		e.SendTopology(to)
	}
	m.Cluster = e.Mark
	m.Epoch = epoch
	m.EnforcesAuth = e.enforcesAuth(m.Kind)
	if m.Kind == MsgRecovery { // it must reach the nodes of every generation
		m.Cluster = e.Config.Cluster
	}
	e.Effects = append(e.Effects, Effect{Kind: EffectSend, To: to, Class: class,
		Message: e.encode(m)})
}

// Do emits a storage operation. Its result goes to the handler of w.For (see Routes), or to the
// continuation of a job.
func (e *Env) Do(w *replica.Work) {
	if w.HasContinuation() {
		w.For = ForJob
	}
	w.WallMillis = e.Now.WallMillis
	w.Epoch = e.Place.EpochOf(w.Part)
	w.Shard = e.Shard
	e.Effects = append(e.Effects, Effect{Kind: EffectWork, Work: w})
}

// Respond responds to a client request or to a forwarded request.
func (e *Env) Respond(o Origin, response []byte) {
	response = e.fitResponse(o, response)
	if w := o.Waiter; w != nil && w.isStep {
		e.shared.steps.Add(-1)
		if w.Done != nil {
			e.Post(w.Shard, func() { w.Done(response) })
		}
		return
	}
	if o.Node == "" {
		e.shared.pending.Add(-1)
		if o.IsAdmin {
			e.shared.admin.Add(-1)
		}
		if w := o.Waiter; w != nil {
			e.Post(w.Shard, func() { w.Done(response) })
			return
		}
		e.Effects = append(e.Effects,
			Effect{Kind: EffectRespond, Token: o.Token, Response: response})
		return
	}
	e.shared.forwarded.Add(-1)
	m := Message{Kind: MsgForwarded, ID: o.Token, Body: response}
	if o.IsTimed {
		m.Timing = e.clockReading()
	}
	e.Send(o.Node, ClassRequest, &m)
}

// RespondJSON responds with success and the JSON encoding of v, which must be encodable.
func (e *Env) RespondJSON(o Origin, v any) {
	text, err := json.Marshal(v)
	if err != nil {
		panic(err)
	}
	e.Respond(o, append([]byte{byte(wire.StatusOK)}, text...))
}

// Origin is the source of a request: a client of this node, or a node that has forwarded it.
type Origin struct {
	Node  ring.NodeID // "" for a client
	Token uint64      // Event.Token, or the ID of the MsgForward
	// IsWrite and IsAdmin are set for a request that changes data, and for one that describes or
	// changes the cluster.
	IsWrite, IsAdmin bool
	// IsTimed is set for a forwarded request with a Timing, whose response has one too.
	IsTimed bool
	// Waiter is set for a request that an operation of this node makes for a client.
	Waiter *Waiter
}

// Waiter receives a response in a step of its shard.
type Waiter struct {
	Shard uint8
	Done  func(response []byte) // may be nil for a step

	isStep bool // see Env.AdmitStep
}

// WakeDue wakes the operations whose timers have expired.
func (e *Env) WakeDue() {
	for {
		id, ok := e.timers.due(e.Now.Since, e.runs)
		if !ok {
			return
		}
		e.Ops[id].Wake(e)
	}
}

// NextTimer returns the latest time at which WakeDue must be called.
func (e *Env) NextTimer() time.Duration { return e.timers.next() }

// AnnounceMembers tells the caller of the core that the members may have changed.
func (e *Env) AnnounceMembers() {
	e.Effects = append(e.Effects, Effect{Kind: EffectMembers, Members: e.Place.Members})
}

// Never is a time that is never reached.
const Never = time.Duration(1<<63 - 1)

// Jitter returns a random duration between 0.5 and 1.5 times d.
func (e *Env) Jitter(d time.Duration) time.Duration {
	return d/2 + time.Duration(e.Config.Rand.Int64N(int64(d)))
}

// Reject responds with an error to a request that has had no effect. It therefore encodes the error
// as that of a read (the argument false), so that a timeout is not reported as an unknown outcome.
func (e *Env) Reject(from Origin, err error) {
	e.Respond(from, wire.AppendOpError(nil, err))
}

// InnerDeadline returns the deadline for the work on a request, which is three quarters of the time
// left. The cause of a failure then reaches the client by its own deadline. The client would
// otherwise be left in doubt.
func (e *Env) InnerDeadline(deadline time.Duration) time.Duration {
	return deadline - (deadline-e.Now.Since)/4
}
