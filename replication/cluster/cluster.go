package cluster

import (
	"context"
	"encoding/binary"
	"fmt"
	"hash/maphash"
	"log/slog"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	"kvd/lsm"
	"kvd/replication/access"
	"kvd/replication/internal/core"
	"kvd/replication/internal/dynamo/gossip"
	"kvd/replication/internal/linear/checkpoint"
	"kvd/replication/internal/member/background"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/internal/register"
	"kvd/replication/internal/standalone"
	"kvd/replication/node"
	"kvd/replication/ring"
	"kvd/replication/stats"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// Options configure a member of a cluster.
type Options struct {
	Self ring.NodeID
	// Placement is the initial placement, of epoch 1, which bootstraps the cluster. After the first
	// membership change it is ignored and may be nil.
	Placement *ring.Placement
	// Topology is the encoded topology that a joining node received from the cluster. It is nil for
	// other nodes.
	Topology []byte
	// Replicas is the replication factor to use once there are enough members, if that of Placement
	// is lower. Buckets is the text of the bucket rules, which give each bucket its conflict
	// resolution policy.
	Replicas int
	Buckets  string
	// Members is called with all members, including this node, whenever the membership changes. It
	// must not block.
	Members func([]ring.Member)
	// Authority identifies the certificate authority that signs the certificates of the cluster.
	// Together with the placement, it determines the cluster ID.
	Authority uint64
	// Policy returns the conflict resolution policy for keys that Buckets does not cover. If it is
	// nil, concurrent writes are kept as siblings.
	Policy func(key []byte) version.Policy
	// Policies is a digest of the conflict resolution policies, or 0 if there are none. Package
	// server computes it from Buckets. Nodes with different digests reject each other's messages,
	// because a value that one node discards would be discarded by all.
	Policies uint64
	// Send passes a message to the transport. It must not block, must not retain the message, and
	// must be safe for concurrent use. If it returns false, the message must never be delivered.
	// class is the traffic class, with the values of netquic.Class.
	Send func(to ring.NodeID, class uint8, message []byte) bool
	// Logger receives log messages for the operator. If it is nil, they are discarded.
	Logger *slog.Logger
	// Node describes the program that embeds the node.
	Node node.Options

	level    uint64         // the feature level of a converted standalone node
	users    ring.UsersRef  // the users of that node
	settings ring.Settings  // its change feeds and caches
	off      env.Switches   // for tests
	modes    []env.ModeSpec // for tests; they precede the registered modes
}

// Cluster is one member of a cluster. It combines a core, its storage engine and the goroutines
// that drive them. It implements the transport's handler interfaces for clients (TryCall, Start,
// Call) and for peers (HandlePeer, PeerUp, PeerDown). It is safe for concurrent use.
//
// The core is a state machine that performs no I/O. It consumes events, such as a request or a peer
// message, and returns effects: responses, messages, and storage operations, which are called
// Work. Cluster performs these effects. The core has no goroutine of its own, so the goroutine
// that has an event runs it. step.go describes the stages, and the goroutines that execute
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
	workMemory  workMemory           // limits queued Work; see memory.go
	localMemory *localMemory         // charges requests of the node to itself; see local.go
	background  *background.Scheduler
	checkpoints atomic.Pointer[checkpoint.Service] // see BackupCheckpoints

	gone        chan error       // see Gone
	loggedLevel atomic.Uint64    // the feature level; see logLevelRise
	published   publishedMembers // the member list that the transport was last given

	rejected  atomic.Pointer[rejectedError] // if set, client requests are rejected with it
	exclusion exclusion                     // under mu; how long this node has been rejected

	// rejections tracks repeated rejections of peer connections, in both directions; see
	// admission_gate.go.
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
	statelessCounts lockedCounts  // counters of the stepBatches; see counts.go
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

func (o *Options) setDefaults() {
	if o.Logger == nil {
		o.Logger = slog.New(slog.DiscardHandler)
	}
	if o.Node.Guard == nil {
		o.Node.Guard = access.NewGuard(nil)
	}
	if o.Policy == nil {
		o.Policy = func([]byte) version.Policy { return version.KeepSiblings }
	}
}

// recordMembers records in the store with which members the node starts. known is the result of
// firstTopology, and place is that of placeOf.
func (o *Options) recordMembers(store replica.EngineStore, known register.Value,
	place *ring.Placement) (err error) {
	switch {
	case place.Epoch > 1:
		// The epoch starts at 1, so the members have changed. No member list describes the store
		// any longer, even if it loses its topology.
		err = replica.InvalidatePlacement(store, place)
	case place.Epoch == 1 && o.Placement != nil:
		// The member list is binding until the first change.
		err = replica.ClaimPlacement(store, o.Placement)
	}

	// The node may stop before it stores the next topology, so it stores this one.
	isNewClusterOfOne := known.Version == 1 && len(place.Members) == 1
	if err == nil && (o.Topology != nil || isNewClusterOfOne) {
		err = replica.SaveTopology(store, known.AppendTo(nil), false) // false: the same generation
	}
	return err
}

// clusterID derives the ID of a cluster from its certificate authority, its initial placement and
// its conflict resolution policies.
func clusterID(authority uint64, p *ring.Placement, policies uint64) uint64 {
	b := binary.LittleEndian.AppendUint64(nil, authority)
	b = binary.LittleEndian.AppendUint64(b, p.Digest())
	if policies != 0 {
		b = binary.LittleEndian.AppendUint64(b, policies)
	}
	return ring.KeyHash(b)
}

const (
	workQueue = 8192
	workers   = 16 // goroutines for blocking Work, so that disk reads overlap
	// bulkWorkers execute bulk Work, so that it does not delay small operations.
	bulkWorkers = 4
)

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

// failPending fails all requests in flight.
func (c *Cluster) failPending() {
	if !c.stopped.Swap(true) {
		close(c.ended)
	}
	c.invocations.stop()
	for _, p := range c.calls.close() {
		err := wire.ErrDraining
		mayBeApplied := p.kind == wire.KindWrite || p.kind == wire.KindBatch ||
			p.kind == wire.KindChange || p.kind == wire.KindTransact || p.kind == wire.KindInvoke
		if mayBeApplied { // some replicas may have stored it
			err = fmt.Errorf("%w: the node stopped during the write", wire.ErrInDoubt)
		}
		p.answer(wire.AppendWriteError(nil, err)) // the request may be a write
	}
}

// corruptionPoll is the interval between checks for corruption.
const corruptionPoll = 10 * time.Second

// watchCorruption periodically records whether the database has corruption, so that the next start
// distrusts the stored Merkle trees even after a crash.
func (c *Cluster) watchCorruption(ctx context.Context) {
	ticker := time.NewTicker(corruptionPoll)
	defer ticker.Stop()
	for {
		select {
		case <-ticker.C:
			c.recordTreeValidity()
		case <-ctx.Done():
			return
		}
	}
}

// recordTreeValidity lets the next start use the persisted Merkle trees, unless the database has
// corruption.
func (c *Cluster) recordTreeValidity() {
	if err := c.replica.SetTreesTrusted(c.node.DB().Metrics().Damaged == 0); err != nil {
		c.options.Logger.Warn("cannot record whether the stored Merkle trees are valid for the "+
			"next start", "error", err)
	}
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

func (c *Cluster) instant() env.Instant { return c.instantAt(time.Now()) }

func (c *Cluster) instantAt(now time.Time) env.Instant {
	return env.Instant{Since: now.Sub(c.born), WallMillis: now.UnixMilli() + c.clockOffset.Load()}
}

// expiryTime converts a reading of the local clock to the time by which values expire, in Unix
// milliseconds.
func (c *Cluster) expiryTime(now time.Time) int64 {
	return c.core.Env.ExpiryTimeAt(c.instantAt(now))
}

// tickLoop ticks the core whenever it has a deadline, and logs changes of the members' liveness. A
// step that creates an earlier deadline wakes the loop with tickBy (step.go).
func (c *Cluster) tickLoop(ctx context.Context) {
	timer := time.NewTimer(0)
	defer timer.Stop()

	warned := false
	isStale := false
	for {
		select {
		case <-timer.C:
		case <-c.wake:
			if left := c.sleeping.Get() - time.Since(c.born); left > 0 {
				timer.Reset(left)
				continue
			}
		case <-ctx.Done():
			return
		}

		// The core cannot see whether this node's cache is full; see cache.go.
		c.core.FullCaches.IsOwnFull.Store(c.node.IsCacheFull())
		c.step(env.Event{Kind: env.EventTick})

		// Schedule the next tick. A concurrent step may need an earlier one, and must not be
		// missed. The wake time is therefore reset to Never first: either NextWake sees the
		// deadline of that step, or the step finds Never and lowers the wake time itself.
		c.sleeping.Set(env.Never)

		// Sleep at least a millisecond, which is the resolution of the core's timeouts.
		c.sleeping.Lower(max(c.core.NextWake(), time.Since(c.born)+time.Millisecond))
		timer.Reset(c.sleeping.Get() - time.Since(c.born))

		c.mu.Lock()
		changes := c.core.Env.Members.Changes()
		// Warn once if messages with another cluster ID have arrived, and a peer rejects this node.
		warn := c.core.Counts.WrongCluster > 0 && c.core.Env.Standings[env.Rejecting] > 0 && !warned
		c.mu.Unlock()

		c.updateRejection()
		isStale = c.logStaleUsers(isStale)
		for _, o := range changes {
			c.logLiveness(o)
		}

		if warn {
			warned = true
			c.options.Logger.Warn("rejecting messages from a node whose --cluster list or " +
				"--buckets differ from this node's")
		}
	}
}

func (c *Cluster) logLiveness(o gossip.Change) {
	level := slog.LevelWarn
	if o.To == gossip.Alive {
		level = slog.LevelInfo
	}
	c.options.Logger.Log(context.Background(), level, "peer is "+o.To.String(),
		"node", string(o.ID), "before", o.From.String())
}

// HandlePeer processes messages from a peer. It does not retain them. It collects them in a batch,
// sorted by shard, and then runs the shards (see step.go), which can reorder the messages.
func (c *Cluster) HandlePeer(from string, msgs [][]byte) {
	s := c.newStepBatch()
	for _, msg := range msgs {
		// A vote, which is a message of the consensus on the topology, is slow to process. It goes
		// to controlLoop, so that it does not delay this peer's requests. But if the batch already
		// has input for the control shard, such as a topology, the vote must not overtake that
		// input, and joins the batch instead.
		followsControl := s.Pending()&(1<<env.Control) != 0
		if !followsControl && c.control.tryAddVote(ring.NodeID(from), msg) {
			continue
		}
		// The control shard runs first, so a topology would overtake the earlier messages of the
		// batch, and they would be rejected for their epoch. Before a topology is added, the shards
		// therefore run until the batch is empty.
		for len(msg) > 0 && env.Kind(msg[0]) == env.MsgTopology && s.Pending() != 0 {
			c.round(s, allShards)
		}
		s.AddMessage(ring.NodeID(from), msg)
	}
	c.drive(s)
}

// PeerUp notifies the node that messages can now be sent to a peer.
func (c *Cluster) PeerUp(name string) {
	c.options.Logger.Info("connected", "node", name)
	c.step(env.Event{Kind: env.EventLink, From: ring.NodeID(name), Up: true})
	c.updateRejection()
}

// PeerDown notifies the node that messages can no longer be sent to a peer.
func (c *Cluster) PeerDown(name string, err error) {
	c.options.Logger.Info("connection lost", "node", name, "reason", err)
	c.step(env.Event{Kind: env.EventLink, From: ring.NodeID(name)})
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

// Ring describes the cluster as this node sees it.
func (c *Cluster) Ring() wire.Ring {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.core.Ring()
}

func (c *Cluster) health() stats.NodeHealth {
	c.mu.Lock()
	defer c.mu.Unlock()
	h := c.core.Health()
	if err := c.secondCluster(); err != nil {
		h.NotReady = err.Error()
	}
	return h
}
