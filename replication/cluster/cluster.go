package cluster

import (
	"context"
	"hash/maphash"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	"kvd/lsm"
	"kvd/replication/internal/core"
	"kvd/replication/internal/linear/checkpoint"
	"kvd/replication/internal/member/background"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/internal/standalone"
	"kvd/replication/node"
	"kvd/replication/ring"
	"kvd/replication/stats"
)

// Cluster is one member of a cluster. It combines a core, its storage engine and the goroutines
// that drive them. It implements the transport's handler interfaces for clients (TryCall, Start,
// Call) and for peers (HandlePeer, PeerUp, PeerDown). It is safe for concurrent use.
//
// The core is a state machine that performs no I/O. It consumes events, such as a request or a peer
// message, and returns effects: responses, messages, and storage operations, which are called
// Work. Cluster performs these effects. The core has no goroutine of its own, so the goroutine
// that has an event runs it. loop.go describes the stages, and the goroutines that execute
// Work and sync it.
//
// The core is divided into shards, each with its own lock. Data shards serve client requests, and
// the control shard handles gossip, the topology and background work. The topology is the agreed
// state of the cluster: its members, the owners of each partition, and its settings. It is the
// value of a Paxos register.
type Cluster struct {
	// Fixed after New.
	node    *node.Node // serves the requests that involve no other node
	replica *replica.Replica
	options Options
	id      uint64
	born    time.Time          // the origin of the core's monotonic times
	work    chan *replica.Work // Work that would block, for the workers
	bulk    chan *replica.Work // the same for the bulk workers; see Work.IsBulk
	syncers [3]*syncer         // by durability
	control controlQueue       // events for controlLoop, which changes the topology

	uncached    chan []*replica.Work // batches that need the disk
	workMemory  workMemory           // limits queued Work; see workers_memory.go
	localMemory *localMemory         // charges requests of the node to itself; see local.go
	background  *background.Scheduler
	checkpoints atomic.Pointer[checkpoint.Service] // see BackupCheckpoints

	gone        chan error       // see Gone
	loggedLevel atomic.Uint64    // the feature level; see logLevelRise
	published   publishedMembers // the member list that the transport was last given

	rejected  atomic.Pointer[rejectedError] // if set, client requests are rejected with it
	exclusion exclusion                     // under mu; how long this node has been rejected

	// rejections tracks repeated rejections of peer connections, in both directions; see
	// admission.go.
	rejections streaks
	// second is set when a second cluster counts this node as its member. It describes the last
	// call from that cluster; see admission_nonmember.go.
	second atomic.Pointer[secondClusterError]

	// beganWithoutData means that the node had no objects when it started, and that the bootstrap
	// was not complete then; see FormerCluster.
	beganWithoutData bool

	core *core.Core
	mu   *sync.Mutex // the lock of the core's control shard

	calls           callTable     // the client requests in flight; see calls.go
	invocations     invocations   // the calls of Invoke; see invoke.go
	stepBatches     sync.Pool     // of *stepBatch
	statelessCounts lockedCounts  // counters of the stepBatches; see loop_counts.go
	processors      atomic.Int32  // for tests; 0 means as many as the process uses
	clockOffset     atomic.Int64  // for tests; the milliseconds by which the wall clock is wrong
	busy            atomic.Int32  // goroutines that are running shards
	ioErrorMinute   atomic.Int64  // the last minute since born in which an I/O error was logged
	stopped         atomic.Bool   // Run has returned; events are dropped
	sleeping        core.WakeTime // when tickLoop wakes next
	wake            chan struct{} // signaled when tickLoop must wake earlier
	ended           chan struct{} // closed when stopped is set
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
	if err := o.recordMembers(store, known, place); err != nil {
		return nil, err
	}

	disk, err := db.Hooks().DiskNumber()
	if err != nil {
		return nil, err
	}

	// Each start is a new incarnation, which keeps the IDs of this node's writes unique; see
	// incarnation.go in package replica.
	start, err := replica.BeginIncarnation(store, lastIncarnation, db.ID(), time.Now().UnixMilli())
	if err != nil {
		return nil, err
	}

	// A disk that has started empty may replace the recorded disk of a member, but a copy of such a
	// disk may not, so the core must know which this is.
	copied, err := replica.IsCopiedWhileCatchingUp(store, start, disk)
	if err != nil {
		return nil, err
	}

	r, err := replica.Open(o.Self, store, place, start.Incarnation, o.Policy)
	if err != nil {
		return nil, err
	}

	r.RestoreTrees(&start)
	r.RestoreActors(&start, disk)
	if lastIncarnation > 0 && len(start.Trees) == 0 {
		o.Logger.Info("reading all objects once to rebuild the Merkle trees")
	}

	seed := new(maphash.Hash).Sum64()
	c := &Cluster{
		replica: r, options: o,
		id: topology.Birth, born: time.Now(), gone: make(chan error, 1),
		work: make(chan *replica.Work, workQueue), bulk: make(chan *replica.Work, workQueue),
		wake: make(chan struct{}, 1), ended: make(chan struct{}),
		control:  make(controlQueue, controlQueueLength),
		uncached: make(chan []*replica.Work, uncachedQueue),
	}

	c.published.members = place.Members
	// The version of the topology is 1 until the bootstrap is complete.
	c.beganWithoutData = known.Version == 1 && !replica.MayHaveObjects(store)
	c.core = core.New(env.Config{Self: o.Self, Placement: place, Cluster: c.id,
		Known: known, Topology: topology, Disk: disk, DataBytes: c.dataBytes,
		Incarnation: start.Incarnation, Fresh: start.Fresh, Empty: start.Empty,
		Behind: start.CatchingUp, Rand: rand.New(rand.NewPCG(seed, seed>>32)),
		Policy: o.Policy, MemoryBytes: o.Node.Memory.Limit(), HoldsLevel: o.Node.HoldsLevel,
		MaxPending: maxPendingFor(o.Node.Memory)}, r,
		core.Options{Copied: copied, Off: o.off, Modes: o.modes, IsConcurrent: true,
			Guard: o.Node.Guard})

	c.loggedLevel.Store(c.core.Env.Level())
	c.core.Env.UseMemory(o.Node.Memory)
	c.workMemory = newWorkMemory(o.Self, o.Node.Memory)
	c.localMemory = newLocalMemory(o.Node.Memory)
	c.mu = &c.core.Mutex
	c.invocations.init()
	c.background = c.newScheduler()

	c.node = node.NewInMember(db, o.Node, node.Member{Ring: c.Ring, Health: c.health,
		Caches: c.core.Caches, ExpiryTime: c.expiryTime, Users: memberUsers{c}, Leaders: leaders{c},
		Background: c.background})
	replica.SetRecency(r, c.node.Recency())

	for d := range c.syncers {
		c.syncers[d] = newSyncer(c, lsm.Durability(d))
	}
	return c, nil
}

// Run runs the node until ctx is done. Close the database only after Run has returned.
func (c *Cluster) Run(ctx context.Context) error {
	var wg sync.WaitGroup
	for range workers {
		wg.Go(func() { c.workLoop(ctx, c.work) })
		wg.Go(func() { c.readLoop(ctx) })
	}
	for range bulkWorkers {
		wg.Go(func() { c.workLoop(ctx, c.bulk) })
	}
	for _, s := range c.syncers {
		wg.Go(func() { s.loop(ctx) })
	}

	wg.Go(func() { c.background.Run(ctx) })
	wg.Go(func() { c.tickLoop(ctx) })
	wg.Go(func() { c.controlLoop(ctx) })
	wg.Go(func() {
		if err := standalone.DropConverted(ctx, c.node.DB()); err != nil && ctx.Err() == nil {
			c.options.Logger.Error("cannot delete the standalone data left over from the "+
				"conversion to a cluster", "error", err)
		}
	})

	wg.Go(func() { c.watchCorruption(ctx) })

	wg.Wait()

	c.failPending()
	c.workMemory.wait()
	c.recordTreeValidity()
	if err := c.replica.RecordShutdown(c.core.Env.Config.Disk); err != nil {
		c.options.Logger.Warn("cannot record the clean shutdown", "error", err)
	}
	return ctx.Err()
}

// dataBytes estimates the size of the database.
func (c *Cluster) dataBytes() int64 {
	m := c.node.DB().Metrics()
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
	return c.core.Env.ExpiryTimeAt(c.instantAt(now))
}

// Drain makes the node reject new client requests. Requests in flight and requests from peers are
// still served.
func (c *Cluster) Drain() { c.node.Drain() }

// HandOver asks the peers to stop choosing this node, and waits until the requests that they have
// forwarded are done, for at most a second. Call it after Drain, and before the transport closes.
func (c *Cluster) HandOver(ctx context.Context) {
	done := make(chan struct{})
	s := c.newStepBatch()
	s.Post(env.Control, func() { c.core.Env.HandOver(func() { close(done) }) })
	c.drive(s)
	select {
	case <-done:
	case <-c.ended:
	case <-ctx.Done():
	}
}

// Node returns the [Node] that serves local requests, such as status and checkpoints.
func (c *Cluster) Node() *node.Node { return c.node }

func (c *Cluster) health() stats.NodeHealth {
	c.mu.Lock()
	defer c.mu.Unlock()
	h := c.core.Health()
	if err := c.secondCluster(); err != nil {
		h.NotReady = err.Error()
	}
	return h
}
