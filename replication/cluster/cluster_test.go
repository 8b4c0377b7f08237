package cluster

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/cmd/kvprove/testnode"
	"kvd/lsm"
	"kvd/lsm/vfs"
	"kvd/replication/client"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/internal/sim/fixture"
	"kvd/replication/node"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// localCluster is a cluster in one process, with real engines and function calls instead of a
// network.
type localCluster struct {
	t                     testing.TB
	nodes                 []*Cluster
	stop                  context.CancelFunc
	down                  []atomic.Bool
	sent                  []atomic.Int64 // bytes of messages, by receiver
	place                 *ring.Placement
	pages                 atomic.Int64 // scan pages that clients have requested
	inFlight, maxInFlight atomic.Int64 // concurrent page requests
}

func newLocalCluster(t testing.TB, n int, off ...switches) *localCluster {
	t.Helper()
	return newLocalClusterOn(t, n, func(int) lsm.Options {
		return lsm.Options{FS: vfs.NewMem(), MemtableBytes: 4 << 20}
	}, off...)
}

// newLocalClusterOn opens the database of each node with the given options.
func newLocalClusterOn(t testing.TB, n int, options func(i int) lsm.Options, off ...switches) *localCluster {
	t.Helper()
	off = append(off, switches{})
	return newLocalClusterWith(t, n, options, func(o *Options) { o.off = off[0] })
}

// newLocalClusterWith also lets adjust change the options of each node.
func newLocalClusterWith(t testing.TB, n int, options func(i int) lsm.Options,
	adjust func(*Options)) *localCluster {
	t.Helper()
	l := &localCluster{t: t, down: make([]atomic.Bool, n), place: fixture.Placement(n, 3, 0),
		sent: make([]atomic.Int64, n)}
	ctx, stop := context.WithCancel(context.Background())
	l.stop = stop
	index := map[ring.NodeID]int{}
	for i, m := range l.place.Members {
		index[m.ID] = i
	}
	ran := make(chan error, n)
	queues := make([]chan delivery, n)
	for i, m := range l.place.Members {
		queues[i] = make(chan delivery, 1<<16)
		o := Options{Self: m.ID, Placement: l.place, Authority: 1,
			Send: func(to ring.NodeID, _ uint8, msg []byte) bool {
				j := index[to]
				if l.down[i].Load() || l.down[j].Load() {
					return false
				}
				msg = append([]byte(nil), msg...)
				l.sent[j].Add(int64(len(msg)))
				select {
				case queues[j] <- delivery{string(m.ID), msg}:
					return true
				default:
					return false
				}
			}}
		adjust(&o)
		l.nodes = append(l.nodes, newMember(t, testnode.OpenDB(t, "data", options(i)), o))
	}
	for i, c := range l.nodes {
		go func() { ran <- c.Run(ctx) }()
		go func() {
			for {
				select {
				case d := <-queues[i]:
					deliver(c, d, queues[i])
				case <-ctx.Done():
					return
				}
			}
		}()
		for j, m := range l.place.Members {
			if j != i {
				c.PeerUp(string(m.ID))
			}
		}
	}
	t.Cleanup(func() {
		stop()
		for range l.nodes {
			<-ran
		}
	})
	return l
}

// delivery is a message in flight to a node.
type delivery struct {
	from string
	msg  []byte
}

// deliver passes d and all queued messages to c, batching consecutive messages of one sender.
func deliver(c *Cluster, d delivery, queue chan delivery) {
	from, msgs := d.from, [][]byte{d.msg}
	for len(queue) > 0 {
		if d = <-queue; d.from != from {
			c.HandlePeer(from, msgs)
			from, msgs = d.from, nil
		}
		msgs = append(msgs, d.msg)
	}
	c.HandlePeer(from, msgs)
}

// client returns a client that reaches the nodes by their addresses.
func (l *localCluster) client() *client.ClusterClient {
	byAddr := map[string]client.Caller{}
	for i, m := range l.place.Members {
		byAddr[m.Addr] = localCaller{LocalCaller{l.nodes[i]}, &l.down[i], l}
	}
	c := client.NewClusterClient([]string{l.place.Members[0].Addr}, func(addr string) (client.Caller, error) {
		return byAddr[addr], nil
	}, errors.New("never"))
	l.t.Cleanup(func() { _ = c.Close() }) // ends its probes, which must not outlive a synctest bubble
	return c
}

// awaitBootstrap waits for the last step of the bootstrap: every node is ready, and can vote in its partitions.
func (l *localCluster) awaitBootstrap() {
	began := time.Now()
	await := func(isDone func() bool) {
		for !isDone() {
			if time.Since(began) > testnode.HangTimeout {
				l.t.Fatal("the cluster has not bootstrapped")
			}
			time.Sleep(10 * time.Millisecond)
		}
	}
	for _, c := range l.nodes {
		for part := range ring.Partition(ring.Partitions) {
			await(func() bool { return !l.place.Owns(c.options.Self, part) || c.replica.CanVote(part) })
		}
		await(func() bool { return c.Node().Health().NotReady == "" })
	}
}

// localCaller reaches a node unless it is down.
type localCaller struct {
	LocalCaller
	down *atomic.Bool
	l    *localCluster
}

func (l localCaller) Call(ctx context.Context, req, dst []byte) ([]byte, error) {
	if wire.Kind(req[0]) == wire.KindPage {
		l.l.pages.Add(1)
		n := l.l.inFlight.Add(1)
		for maximum := l.l.maxInFlight.Load(); n > maximum; maximum = l.l.maxInFlight.Load() {
			l.l.maxInFlight.CompareAndSwap(maximum, n)
		}
		defer l.l.inFlight.Add(-1)
	}
	if l.down.Load() {
		return dst, errors.New("no connection")
	}
	return l.LocalCaller.Call(ctx, req, dst)
}

func TestClusterPutGetDelete(t *testing.T) {
	l := newLocalCluster(t, 3)
	c := l.client()
	ctx, cancel := context.WithTimeout(context.Background(), testnode.HangTimeout)
	defer cancel()
	w, err := c.Put(ctx, []byte("k"), []byte("v"), client.WriteOptions{Level: ring.All})
	if err != nil || len(w.Nodes) != 3 {
		t.Fatalf("Put: %v, %v", w, err)
	}
	for _, r := range []ring.Level{ring.One, ring.Quorum, ring.All} {
		v, err := c.Get(ctx, []byte("k"), client.ReadOptions{Level: r})
		if err != nil || len(v.All) != 1 || string(v.All[0]) != "v" {
			t.Fatalf("Get at %v: %v, %v", r, v, err)
		}
	}
	if _, err := c.Delete(ctx, []byte("k"), client.WriteOptions{Context: w.Context}); err != nil {
		t.Fatal(err)
	}
	if v, err := c.Get(ctx, []byte("k"), client.ReadOptions{}); err != nil || len(v.All) != 0 {
		t.Fatalf("after Delete: %v, %v", v, err)
	}
	x, err := c.Explain(ctx, []byte("k"))
	if err != nil || len(x.Replicas) != 3 || x.WinnerWhy == "" {
		t.Errorf("Explain: %+v, %v", x, err)
	}
}

func TestClusterScanAndBatches(t *testing.T) {
	testform.Slow(t)
	l := newLocalCluster(t, 5)
	c := l.client()
	ctx, cancel := context.WithTimeout(context.Background(), testnode.HangTimeout)
	defer cancel()
	var pairs []client.Pair
	var keys [][]byte
	for i := range 3000 {
		pairs = append(pairs, client.Pair{Key: fmt.Appendf(nil, "key%04d", i), Value: fmt.Append(nil, i)})
		keys = append(keys, pairs[i].Key)
	}
	written := atomic.Int64{}
	if err := c.PutAll(ctx, pairs, client.WriteOptions{}, func(int) { written.Add(1) }); err != nil {
		t.Fatal(err)
	}
	all, err := c.GetAll(ctx, keys, client.ReadOptions{})
	if err != nil {
		t.Fatal(err)
	}
	for i, v := range all {
		if len(v.All) != 1 || string(v.All[0]) != fmt.Sprint(i) {
			t.Fatalf("%s: %q", keys[i], v.All)
		}
	}
	for _, r := range []struct {
		lower, upper string
		limit, want  int
	}{{"", "", 0, 3000}, {"key1", "key2", 0, 1000}, {"", "", 17, 17}, {"x", "", 0, 0}} {
		seen := map[string]bool{}
		err := c.Scan(ctx, []byte(r.lower), []byte(r.upper), r.limit, client.ReadOptions{},
			func(key []byte, values [][]byte) error {
				if seen[string(key)] || len(values) != 1 {
					return fmt.Errorf("%s comes twice or with %d values", key, len(values))
				}
				seen[string(key)] = true
				return nil
			})
		if err != nil || len(seen) != r.want {
			t.Errorf("scan of [%s, %s): %d of %d keys, %v", r.lower, r.upper, len(seen), r.want, err)
		}
	}
	if written.Load() != 3000 {
		t.Errorf("%d of 3000 were reported as written", written.Load())
	}
}

func TestClusterServesWithOneOwnerDown(t *testing.T) {
	testform.Slow(t)
	t.Parallel()
	l := newLocalCluster(t, 3)
	c := l.client()
	ctx, cancel := context.WithTimeout(context.Background(), testnode.HangTimeout)
	defer cancel()
	l.down[2].Store(true)
	for _, i := range []int{0, 1} {
		l.nodes[i].PeerDown("n3", errors.New("gone"))
	}
	for i := range 200 {
		key := fmt.Append(nil, "k", i)
		if _, err := c.Put(ctx, key, key, client.WriteOptions{Strict: true}); err != nil {
			if _, unavailable := errors.AsType[*wire.UnavailableError](err); !unavailable {
				t.Fatal(err)
			}
		}
	}
	l.down[2].Store(false)
	for _, i := range []int{0, 1} {
		l.nodes[i].PeerUp("n3")
	}
	for end := time.Now().Add(testnode.HangTimeout); ; time.Sleep(20 * time.Millisecond) {
		hinted := 0
		for _, n := range l.nodes[:2] {
			hinted += n.replica.Hints().Of(ring.NodeID("n3").Number())
		}
		if hinted == 0 {
			break
		}
		if time.Now().After(end) {
			t.Fatalf("%d hints are left", hinted)
		}
	}
	for i := range 200 {
		key := fmt.Append(nil, "k", i)
		o, _, err := l.nodes[2].replica.Read(ring.PartitionOf(key), key)
		if err != nil || len(o.Values()) != 1 {
			t.Fatalf("%s has %v, %v", key, o, err)
		}
	}
}

// A node serves a client regardless of the client's placement epoch.
func TestClientOfAnotherEpochIsServed(t *testing.T) {
	l := newLocalCluster(t, 3)
	ctx, cancel := context.WithTimeout(context.Background(), testnode.HangTimeout)
	defer cancel()
	if _, err := l.client().Put(ctx, []byte("k"), []byte("v"), client.WriteOptions{}); err != nil {
		t.Fatal(err)
	}
	op := wire.Op{Kind: wire.KindRead, Epoch: 9, Key: []byte("k")}
	response, err := l.nodes[0].Call(ctx, op.AppendTo(nil), nil)
	if err != nil {
		t.Fatal(err)
	}
	body, err := wire.DecodeResponse(response)
	if err != nil {
		t.Fatalf("with another placement: %v", err)
	}
	if a, err := wire.DecodeOpResponse(body, true); err != nil || len(a.Values) != 1 {
		t.Errorf("with another placement: %v, %v", a, err)
	}
}

// A stopped node responds immediately instead of blocking its callers.
func TestStoppedNodeRespondsImmediately(t *testing.T) {
	l := newLocalCluster(t, 3)
	l.stop()
	for end := time.Now().Add(testnode.HangTimeout); ; time.Sleep(time.Millisecond) {
		if l.nodes[0].loop.stopped.Load() {
			break
		}
		if time.Now().After(end) {
			t.Fatal("Run has not ended")
		}
	}
	op := wire.Op{Kind: wire.KindRead, Key: []byte("k")}
	response, _ := l.nodes[0].Call(context.Background(), op.AppendTo(nil), nil)
	if _, err := wire.DecodeResponse(response); !errors.Is(err, wire.ErrDraining) {
		t.Errorf("a stopped node: %v", err)
	}
}

// When a node stops, a write in flight is reported as in doubt, and a read as ErrDraining.
func TestStoppedNodeReportsInFlightWritesInDoubt(t *testing.T) {
	l := newLocalCluster(t, 3)
	c := l.nodes[0]
	isCatchingUp := func() bool {
		c.core.Mutex.Lock() // the flag is cleared in the step that then publishes the View for requests
		defer c.core.Mutex.Unlock()
		return c.replica.IsCatchingUp()
	}
	for end := time.Now().Add(testnode.HangTimeout); isCatchingUp(); {
		if time.Now().After(end) {
			t.Fatal("a node of a new cluster does not begin to serve")
		}
		time.Sleep(time.Millisecond)
	}
	l.down[1].Store(true) // messages to it are lost
	l.down[2].Store(true)
	want := []error{wire.ErrInDoubt, wire.ErrDraining}
	responses := make([]chan []byte, len(want))
	for i, op := range []wire.Op{{Kind: wire.KindWrite, Key: []byte("k"), Value: []byte("v"), Level: ring.All},
		{Kind: wire.KindRead, Key: []byte("k"), Level: ring.All}} {
		responses[i] = make(chan []byte, 1)
		c.Start([][]byte{op.AppendTo(nil)}, []time.Time{time.Now().Add(time.Hour)},
			[]func([]byte){func(resp []byte) { responses[i] <- resp }})
	}
	l.stop()
	for i, response := range responses {
		if _, err := wire.DecodeResponse(<-response); !errors.Is(err, want[i]) {
			t.Errorf("request %d: %v, not %v", i, err, want[i])
		}
	}
}

// A node does not start a request whose deadline has passed, or while its work queue is long.
func TestLateOrExcessRequestsAreNotStarted(t *testing.T) {
	l := newLocalCluster(t, 3)
	c := l.nodes[0]
	write := wire.Op{Kind: wire.KindWrite, Key: []byte("k"), Value: []byte("v"), Level: ring.All}
	req := write.AppendTo(nil)
	if !c.Starts(req) || c.Starts(nil) || c.Starts([]byte{byte(wire.KindPage)}) {
		t.Error("Starts is for reads and writes")
	}
	responses := make(chan []byte, 2)
	response := func(resp []byte) { responses <- resp }
	c.Start([][]byte{req, req}, []time.Time{time.Now().Add(-time.Second), time.Now()},
		[]func([]byte){response, response})
	for range 2 {
		if _, err := wire.DecodeResponse(<-responses); !errors.Is(err, context.DeadlineExceeded) ||
			errors.Is(err, wire.ErrInDoubt) {
			t.Errorf("a request that came too late: %v", err)
		}
	}
	if v, err := l.client().Get(t.Context(), write.Key, client.ReadOptions{}); err != nil ||
		len(v.All) != 0 {
		t.Errorf("the expired request was executed: %q, %v", v.All, err)
	}

	busy := newMember(t, nil, Options{Placement: fixture.Placement(3, 3, 0)})
	for range workQueue/2 + 1 { // the node is not running, so the queue is not drained
		busy.workers.enqueue(&replica.Work{})
	}
	if busy.Starts(req) {
		t.Error("the node starts requests although its work queue is long")
	}
}

// An empty response to a forwarded request is counted as malformed and must not crash the process.
func TestEmptyForwardedResponseIsMalformed(t *testing.T) {
	l := newLocalCluster(t, 3)
	before := l.nodes[0].Counts().Malformed
	m := env.Message{Kind: env.MsgForwarded, Cluster: l.nodes[0].id, Epoch: l.place.Epoch, ID: 7}
	if _, err := env.DecodeMessage(m.AppendTo(nil)); err == nil {
		t.Error("the empty response was decoded")
	}
	l.nodes[0].HandlePeer(string(l.place.Members[1].ID), [][]byte{m.AppendTo(nil)})
	if got := l.nodes[0].Counts().Malformed; got != before+1 {
		t.Errorf("%d malformed messages, want %d", got, before+1)
	}
}

// The core must not block on a partition lock that a stalled write holds, because all requests
// would block with it.
func TestMerkleRootsDoNotWaitForPartitionLock(t *testing.T) {
	l := newLocalCluster(t, 3)
	r := l.nodes[0].replica
	mu := replica.Inspect(r).PartitionLock(ring.PartitionOf([]byte("k")))
	mu.Lock()
	defer mu.Unlock()
	done := make(chan struct{})
	go func() {
		r.Root(ring.PartitionOf([]byte("k")))
		r.Tree(ring.PartitionOf([]byte("k")))
		r.ObjectCount()
		close(done)
	}()
	select {
	case <-done:
	case <-time.After(testnode.HangTimeout):
		t.Error("reading the Merkle tree blocks on the partition lock")
	}
}

// A cluster node rejects the database of a standalone node or of another cluster node.
func TestClusterRefusesForeignData(t *testing.T) {
	disk := vfs.NewMem()
	db, err := lsm.Open("data", lsm.Options{FS: disk})
	if err != nil {
		t.Fatal(err)
	}
	defer db.Close()
	if err := db.Put([]byte("k"), []byte("v"), lsm.Sync); err != nil {
		t.Fatal(err)
	}
	// In a standalone database, a cluster metadata key is an ordinary user key.
	if err := db.Put(replica.IdentityKey, []byte("n1"), lsm.Sync); err != nil {
		t.Fatal(err)
	}
	if err := node.CheckUnowned(db); err != nil {
		t.Error(err)
	}
	if err := db.Delete(replica.IdentityKey, lsm.Sync); err != nil {
		t.Fatal(err)
	}
	var wrong *ring.IdentityError
	o := Options{Self: "n1", Placement: fixture.Placement(3, 3, 0)}
	if _, err := New(db, o); !errors.As(err, &wrong) {
		t.Errorf("a node's own database: %v", err)
	}
	if err := db.Delete([]byte("k"), lsm.Sync); err != nil {
		t.Fatal(err)
	}
	newMember(t, db, o)
	o.Self = "n2"
	if _, err := New(db, o); !errors.As(err, &wrong) {
		t.Errorf("the database of n1 for n2: %v", err)
	}
	if e, ok := errors.AsType[*ring.OwnedError](node.CheckUnowned(db)); !ok || e.Node != "n1" {
		t.Errorf("opening the database of n1 as a standalone node: %v", node.CheckUnowned(db))
	}
	// With one more node, some keys would have other owners, which would report them as absent.
	o = Options{Self: "n1", Placement: fixture.Placement(4, 3, 0)}
	if _, err := New(db, o); !errors.As(err, &wrong) {
		t.Errorf("the database of n1 of three for n1 of four: %v", err)
	}
	want := "the data directory belongs to the cluster of n1 n2 n3, 3 replicas, not to the cluster of " +
		"n1 n2 n3 n4, 3 replicas"
	if wrong.Error() != want {
		t.Errorf("got %q, want %q", wrong, want)
	}
}

// Nodes with different conflict policies must not form one cluster: a last-writer-wins node would
// make the others discard their siblings.
func TestClusterIDDependsOnConflictPolicy(t *testing.T) {
	p := fixture.Placement(3, 3, 0)
	if clusterID(1, p, 0) == clusterID(1, p, 7) || clusterID(1, p, 7) == clusterID(1, p, 8) {
		t.Error("different policies have the same cluster ID")
	}
}
