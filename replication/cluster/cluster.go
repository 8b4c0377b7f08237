package cluster

import (
	"context"
	"hash/maphash"
	"math/rand/v2"
	"sync"
	"time"

	"kvd/lsm"
	"kvd/replication/internal/core"
	"kvd/replication/internal/member/background"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/internal/standalone"
	"kvd/replication/node"
	"kvd/replication/ring"
	"kvd/replication/stats"
	"kvd/replication/wire"
)

// Cluster is one member of a cluster. It combines a core, its storage engine and the goroutines
// that drive them. It implements the transport's handler interfaces for clients (TryCall, Start,
// Call) and for peers (HandlePeer, PeerUp, PeerDown). It is safe for concurrent use.
//
// The core is a state machine that performs no I/O. It consumes events, such as a request or a peer
// message, and returns effects: responses, messages, and storage operations, which are called
// Work. It is divided into shards, each with its own lock. Data shards serve client requests, and
// the control shard handles gossip, the topology and background work. The topology is the agreed
// state of the cluster: its members, the owners of each partition, and its settings. It is the
// value of a Paxos register.
//
// Cluster itself only connects its parts and routes requests; each part owns its state. A request
// passes admission, enters clientCalls, and becomes an input of the eventLoop. The loop hands each
// effect to the part that performs it.
type Cluster struct {
	options Options
	id      uint64
	core    *core.Core
	replica *replica.Replica
	node    *node.Node // serves the requests that involve no other node
	clock   clock

	// The exported methods of the embedded parts are those of Cluster.
	admission
	membership
	invocations

	dispute     dispute
	cacheDelay  cacheDelay
	outbox      outbox
	localMemory *localMemory
	checkpoints checkpointInbox
	monitor     monitor
	trees       treeValidity
	workers     storageWorkers
	calls       clientCalls
	loop        eventLoop
	ticker      ticker
}

// New returns a member that stores its data in db. The database must belong to this node, or
// be empty, in which case the node claims it. The node does nothing until Run is called.
func New(db *lsm.DB, o Options) (*Cluster, error) {
	o.setDefaults()
	store := replica.EngineStore{DB: db}
	// known is the register value with which the node starts, and topology is its decoded form.
	known, topology, err := o.firstTopology(db)
	if err != nil {
		return nil, err
	}

	place, err := o.placeOf(topology)
	if err != nil {
		return nil, err
	}

	lastIncarnation, err := standalone.ClaimForCluster(db, o.Self)
	if err != nil {
		return nil, err
	}
	if err := replica.RenewReverted(store, db.Hooks().RenewDiskNumber); err != nil {
		return nil, err
	}
	if err := o.recordMembers(store, known, place); err != nil {
		return nil, err
	}

	self, _ := place.Member(o.Self)
	enrolled, err := loadEnrollment(db, lastIncarnation == 0, self, known.Version)
	if err != nil {
		return nil, err
	}

	origin, err := loadDiskOrigin(db, lastIncarnation)
	if err != nil {
		return nil, err
	}

	disk, err := db.Hooks().DiskNumber()
	if err != nil {
		return nil, err
	}

	r, start, err := replica.Start(store, replica.StartOptions{Self: o.Self, Placement: place,
		Policy: o.Policy, LastIncarnation: lastIncarnation, Database: db.ID(), Disk: disk,
		Origin: origin})
	if err != nil {
		return nil, err
	}
	if lastIncarnation > 0 && len(start.Trees) == 0 {
		o.Logger.Info("reading all objects once to rebuild the Merkle trees")
	}

	seed := new(maphash.Hash).Sum64()
	c := &Cluster{options: o, id: topology.Birth, replica: r, clock: clock{born: time.Now()}}
	c.core = core.New(env.Config{Self: o.Self, Placement: place, Cluster: c.id,
		Known: known, Topology: topology, Disk: disk,
		DataBytes:   func() int64 { return dataBytes(db) },
		Incarnation: start.Incarnation, Fresh: start.Fresh, Empty: start.Empty,
		Behind: start.CatchingUp, Rand: rand.New(rand.NewPCG(seed, seed>>32)),
		Policy: o.Policy, MemoryBytes: o.Node.Memory.Limit(), HoldsLevel: o.Node.HoldsLevel,
		MaxPending: maxPendingFor(o.Node.Memory)}, r,
		core.Options{Copied: start.IsCopied, Off: o.off, Modes: o.modes, IsConcurrent: true,
			Guard: o.Node.Guard})
	c.core.Env.UseMemory(o.Node.Memory)
	c.core.Env.NoteBackup(o.Self, env.BackupTaken(origin.Taken, origin.Parts))

	if c.core.Env.IsReverted() { // an earlier process has found that
		o.Logger.Warn(env.ErrReverted.Error())
	}

	c.connect(db)
	c.dispute.record.Store(enrolled)
	c.dispute.refresh()
	return c, nil
}

// loadDiskOrigin must precede the assignment of the disk number.
func loadDiskOrigin(db *lsm.DB, lastIncarnation uint32) (d replica.DiskOrigin, err error) {
	hasNumber, err := db.Hooks().HasDiskNumber()
	if err != nil {
		return d, err
	}
	d = replica.DiskOrigin{IsFirstStart: lastIncarnation > 0 && !hasNumber, Now: time.Now(),
		Random: rand.Uint64()}
	d.Origin, err = db.Hooks().Origin()
	return d, err
}

// connect creates the node and the parts around the core. The parts refer to each other, so none
// may be used until all exist.
func (c *Cluster) connect(db *lsm.DB) {
	o := &c.options
	scheduler := c.newScheduler()
	c.node = node.NewInMember(db, o.Node, node.Member{Ring: c.Ring, Health: c.health,
		Level:  func() uint64 { return c.core.Env.PublishedTopology().Level },
		Caches: c.core.Caches, ExpiryTime: c.expiryTime, Users: memberUsers{c}, Leaders: leaders{c},
		Background: scheduler})
	replica.SetRecency(c.replica, c.node.Recency())
	// A compaction may be running already, and the scheduler reads c.node.
	db.Hooks().SetCompactionYield(scheduler.YieldCompaction)

	running, cancel := context.WithCancel(context.Background())
	c.loop = eventLoop{core: c.core, replica: c.replica, clock: &c.clock, ticker: &c.ticker,
		control: make(controlQueue, controlQueueLength), running: running, cancel: cancel,
		calls: &c.calls, outbox: &c.outbox, workers: &c.workers, invocations: &c.invocations,
		membership: &c.membership, checkpoints: &c.checkpoints}
	c.ticker = ticker{clock: &c.clock, wake: make(chan struct{}, 1)}
	c.workers.init(&c.loop, c.node, o, scheduler)
	c.outbox = outbox{transport: o.Send, core: c.core, waiting: c.workers.memory.queued,
		running: running}
	c.checkpoints = checkpointInbox{malformed: &c.node.Counters.Malformed}

	c.calls = clientCalls{loop: &c.loop, clock: &c.clock, node: c.node, cacheDelay: &c.cacheDelay,
		invocations: &c.invocations}
	c.cacheDelay = cacheDelay{self: o.Self, core: c.core, node: c.node, clock: &c.clock,
		invocations: &c.invocations}
	c.invocations = invocations{core: c.core, loop: &c.loop, calls: &c.calls,
		admission: &c.admission, clock: &c.clock,
		ctx: context.WithValue(running, invocationKey{}, &c.invocations)}
	c.localMemory = newLocalMemory(o.Node.Memory)

	c.admission = admission{self: o.Self, core: c.core, replica: c.replica, node: c.node,
		loop: &c.loop, membership: &c.membership, dispute: &c.dispute, clock: &c.clock,
		log: o.Logger}
	c.dispute = dispute{self: o.Self, db: db, membership: &c.membership, calls: &c.calls,
		log: o.Logger, unpublished: make(chan struct{}, 1)}
	c.membership = membership{self: o.Self, core: c.core, replica: c.replica, log: o.Logger,
		dispute: &c.dispute, onChange: o.Members, gone: make(chan error, 1),
		published: c.placement().Members}
	c.membership.loggedLevel.Store(c.core.Env.Level())
	c.monitor = monitor{core: c.core, guard: o.Node.Guard, log: o.Logger}
	c.trees = treeValidity{db: db, replica: c.replica, log: o.Logger}
}

// newScheduler returns the scheduler for the background work of c, whose core must exist.
func (c *Cluster) newScheduler() *background.Scheduler {
	return background.New(background.Sources{
		Transfers: c.core.Env.Throttle.Transfers,
		Requests: func() stats.RequestTimes {
			return c.node.RequestTimes(wire.KindRead, wire.KindWrite, wire.KindBatch,
				wire.KindChange, wire.KindTransact)
		},
	})
}

// Run runs the node until ctx is done. Close the database only after Run has returned.
func (c *Cluster) Run(ctx context.Context) error {
	var wg sync.WaitGroup
	wg.Go(func() { c.workers.run(ctx) })
	wg.Go(func() { c.ticker.run(ctx, c.tick, c.core.NextWake) })
	wg.Go(func() { c.loop.controlLoop(ctx) })
	wg.Go(func() {
		if err := standalone.DropConverted(ctx, c.node.DB()); err != nil && ctx.Err() == nil {
			c.options.Logger.Error("cannot delete the standalone data left over from the "+
				"conversion to a cluster", "error", err)
		}
	})
	wg.Go(func() { c.trees.watch(ctx) })
	wg.Go(func() { c.dispute.run(ctx) })
	wg.Wait()

	c.loop.stop()
	c.calls.failPending()
	c.workers.memory.wait()
	c.trees.record()
	if err := c.replica.RecordShutdown(c.core.Env.Config.Disk); err != nil {
		c.options.Logger.Warn("cannot record the clean shutdown", "error", err)
	}
	return ctx.Err()
}

// tick lets the core act on its deadlines, and follows the result.
func (c *Cluster) tick() {
	// The core cannot see whether this node's cache is full; see cacheDelay.
	c.core.FullCaches.IsOwnFull.Store(c.node.IsCacheFull())
	c.loop.step(env.Event{Kind: env.EventTick})
	c.admission.updateRejection()
	c.monitor.report()
}

// dataBytes estimates the size of the database.
func dataBytes(db *lsm.DB) int64 {
	m := db.Metrics()
	n := m.MemtableBytes + int64(m.ValueFiles.Bytes)
	for _, level := range m.Levels {
		n += int64(level.Bytes)
	}
	return n
}

// placement returns the current placement.
func (c *Cluster) placement() *ring.Placement { return c.replica.Placement() }

// expiryTime converts a reading of the local clock to the time by which values expire, in Unix
// milliseconds.
func (c *Cluster) expiryTime(now time.Time) int64 {
	return c.core.Env.ExpiryTimeAt(c.clock.instantAt(now))
}

// HandOver asks the peers to stop choosing this node, and waits until the requests that they have
// forwarded are done, for at most a second. Call it after [node.Node.Drain], and before the
// transport closes.
func (c *Cluster) HandOver(ctx context.Context) {
	done := make(chan struct{})
	c.loop.runInControl(func() { c.core.Env.HandOver(func() { close(done) }) })
	select {
	case <-done:
	case <-c.loop.running.Done():
	case <-ctx.Done():
	}
}

// Node returns the [node.Node] that serves local requests, such as status and checkpoints.
func (c *Cluster) Node() *node.Node { return c.node }

func (c *Cluster) health() stats.NodeHealth {
	c.core.Mutex.Lock()
	defer c.core.Mutex.Unlock()
	h := c.core.Health()
	if err := c.dispute.check(); err != nil {
		h.NotReady = err.Error()
		h.IsClaimed = true
	}
	return h
}
