package client

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"kvd/replication/internal/sender"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// Concurrent first requests share one fetch of the ring, and wait for it until their own deadline.
func TestFirstRequestsShareOneRingFetch(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var questions atomic.Int64
		serve := servesAll(scriptedRing(1, "a"))
		c := scriptedClient(t, map[string]*scriptedNode{"a": {respond: func(op wire.Op) []byte {
			if op.Kind == wire.KindRing {
				questions.Add(1)
				time.Sleep(sender.ReadTimeout + 100*time.Millisecond)
			}
			return serve(op)
		}}}, "a")
		var wg sync.WaitGroup
		for i := range 512 {
			wg.Go(func() {
				if _, err := c.Put(t.Context(), fmt.Append(nil, i), nil, WriteOptions{}); err != nil {
					t.Error(err)
				}
			})
		}
		wg.Wait()
		if n := questions.Load(); n != 1 {
			t.Errorf("%d questions for the ring", n)
		}
	})
}

func TestHungRingFetchDelaysRequestsOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var fetches atomic.Int64
		serve, release := servesAll(scriptedRing(1, "a")), make(chan struct{})
		defer close(release)
		c := scriptedClient(t, map[string]*scriptedNode{"a": {respond: func(op wire.Op) []byte {
			if op.Kind == wire.KindRing && fetches.Add(1) > 1 {
				<-release
			}
			return serve(op)
		}}}, "a")
		began := time.Now()
		for range 5 {
			if _, err := c.Put(t.Context(), []byte("k"), nil, WriteOptions{}); err != nil {
				t.Fatal(err)
			}
			c.markStale()
		}
		if took := time.Since(began); took != staleRingWait {
			t.Errorf("five writes took %v", took)
		}
	})
}

// Behind NAT, a forwarded port or a container network, the addresses in the ring are unreachable.
// The seed then coordinates all requests, and each unreachable address causes only one short delay.
func TestAddressesOfRingCannotBeReached(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nodes := map[string]*scriptedNode{"outside": {respond: servesAll(
			scriptedRing(1, "inside-1", "inside-2", "inside-3"))},
			"inside-1": {isUnreachable: true}, "inside-2": {isUnreachable: true}}
		c := scriptedClient(t, nodes, "outside")
		began := time.Now()
		for i := range 20 {
			key := fmt.Append(nil, i)
			if _, err := c.Put(t.Context(), key, nil, WriteOptions{}); err != nil {
				t.Fatal(err)
			}
			if _, err := c.Get(t.Context(), key, ReadOptions{}); err != nil {
				t.Fatal(err)
			}
		}
		if took := time.Since(began); took > 3*connectTimeout {
			t.Errorf("40 requests took %v", took)
		}
	})
}

// An unresponsive first seed causes a single delay of less than half a second.
func TestFirstSeedIsSilent(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		nodes := map[string]*scriptedNode{"a": {isUnreachable: true},
			"b": {respond: servesAll(scriptedRing(1, "a", "b"))}}
		c := scriptedClient(t, nodes, "a")
		c.seeds = []string{"a", "b"}
		began := time.Now()
		for range 10 {
			ctx, cancel := context.WithTimeout(t.Context(), 5*time.Second)
			if _, err := c.Put(ctx, []byte("k"), nil, WriteOptions{}); err != nil {
				t.Error(err)
			}
			cancel()
		}
		if took := time.Since(began); took > 10*connectTimeout {
			t.Errorf("ten writes took %v", took)
		}
	})
}

// comingNode refuses connections at first.
type comingNode struct {
	scriptedNode
	refusals atomic.Int64
}

func (n *comingNode) Connected() bool { return n.refusals.Load() <= 0 }

func (n *comingNode) Connect(context.Context) error {
	if n.refusals.Add(-1) >= 0 {
		return errors.New("nothing is listening")
	}
	return nil
}

// A client that starts before the nodes do, or before their host names resolve, waits for them.
func TestClientWaitsForNodesToStart(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := &comingNode{scriptedNode: scriptedNode{respond: servesAll(scriptedRing(1, "a")),
			closed: make(chan struct{})}}
		n.refusals.Store(4)
		c := NewClusterClient([]string{"a"}, func(string) (Caller, error) { return n, nil }, nil)
		defer c.Close()
		if _, err := c.Get(t.Context(), []byte("k"), ReadOptions{}); err != nil {
			t.Error(err)
		}
		c.update(func(t *routingTable) { t.ring = nil })
		n.refusals.Store(1 << 40)
		ctx, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
		defer cancel()
		if _, err := c.Get(ctx, []byte("k"), ReadOptions{}); !errors.Is(err, errNoNode) {
			t.Errorf("nobody came: %v", err)
		}
	})
}

// strictNode is one whose certificate the client does not take, say.
type strictNode struct{ comingNode }

func (*strictNode) Final(error) bool { return true }

// A permanent error is returned immediately.
func TestFinalErrorIsNotRetried(t *testing.T) {
	n := &strictNode{comingNode{scriptedNode: scriptedNode{closed: make(chan struct{})}}}
	n.refusals.Store(1 << 40)
	c := NewClusterClient([]string{"a"}, func(string) (Caller, error) { return n, nil }, nil)
	defer c.Close()
	c.Timeout = time.Hour
	if _, err := c.Get(t.Context(), []byte("k"), ReadOptions{}); err == nil {
		t.Error("it worked")
	}
}

// A request that a standalone node cannot execute fails without retries. Version 1.2 has no snapshots.
func TestStandaloneNodeReturnsErrNoCluster(t *testing.T) {
	c := NewClusterClient([]string{"a"}, func(string) (Caller, error) { return unknownKindNode{}, nil }, nil)
	defer c.Close()
	c.Timeout = time.Hour
	if _, err := c.Members(t.Context(), nil, false); !errors.Is(err, ErrNoCluster) {
		t.Errorf("Members: %v", err)
	}
	if _, err := c.Snapshot(t.Context(), nil, nil); !errors.Is(err, ErrNoCluster) {
		t.Errorf("Snapshot: %v", err)
	}
}

// unknownKindNode rejects every request as unknown.
type unknownKindNode struct{}

func (unknownKindNode) Close() error { return nil }

func (unknownKindNode) Call(_ context.Context, req, dst []byte) ([]byte, error) {
	return wire.AppendError(dst, &wire.MessageError{Kind: wire.Kind(req[0]), Reason: "unknown kind"}), nil
}

// Routing a request does not examine every member of a large cluster.
func TestRouteIsComputedLazily(t *testing.T) {
	r := &wire.Ring{Epoch: 1}
	for i := range 1000 {
		r.Members = append(r.Members, wire.RingMember{Addr: fmt.Sprintf("a%d", i)})
	}
	for p := range ring.Partitions {
		r.Owners = append(r.Owners, []int{p % 1000, (p + 1) % 1000, (p + 2) % 1000})
	}
	c := NewClusterClient([]string{"seed"}, nil, nil)
	op := &wire.Op{Kind: wire.KindRead, Key: []byte("k")}
	owners := r.Owners[ring.PartitionOf(op.Key)]
	markBad(c, r.Members[owners[0]].Addr)
	looks := 0
	if n := testing.AllocsPerRun(100, func() {
		w := c.route(r, op)
		if w.next() != r.Members[owners[1]].Addr {
			t.Error("not the first owner that is well")
		}
		looks = w.pos
	}); n > 0 || looks != 2 {
		t.Errorf("%v allocations, %d places looked at", n, looks)
	}
	seen := map[string]bool{}
	w := c.route(r, op)
	for addr := w.next(); addr != ""; addr = w.next() {
		if seen[addr] {
			t.Fatalf("%s twice", addr)
		}
		seen[addr] = true
	}
	if len(seen) != 1001 {
		t.Errorf("%d addresses, not all", len(seen))
	}
}

func BenchmarkRouteAmongThousand(b *testing.B) {
	r := &wire.Ring{Epoch: 1, Members: make([]wire.RingMember, 1000), Owners: make([][]int, ring.Partitions)}
	for i := range r.Members {
		r.Members[i].Addr = fmt.Sprintf("10.0.%d.%d:7400", i/250, i%250)
	}
	for p := range r.Owners {
		r.Owners[p] = []int{p % 1000, (p + 1) % 1000, (p + 2) % 1000}
	}
	c := NewClusterClient(nil, nil, nil)
	markBad(c, r.Members[1].Addr)
	op := &wire.Op{Kind: wire.KindRead, Key: []byte("k")}
	for b.Loop() {
		w := c.route(r, op)
		w.next()
	}
}

// An idle client stays connected to the cluster while all nodes that it knew are replaced in turn.
func TestIdleClientFollowsTheMembers(t *testing.T) {
	var now atomic.Int64 // the first of the two members
	names := []string{"a", "b", "c", "d", "e", "f"}
	nodes := map[string]*scriptedNode{}
	for i, name := range names {
		nodes[name] = &scriptedNode{respond: func(op wire.Op) []byte {
			first := int(now.Load())
			if i < first || i > first+1 {
				return wire.AppendError(nil, wire.ErrDraining)
			}
			return servesAll(scriptedRing(uint64(first+1), names[first], names[first+1]))(op)
		}}
	}
	c := scriptedClient(t, nodes, "a")
	c.refreshEvery = 10 * time.Millisecond
	if _, err := c.Put(t.Context(), []byte("k"), nil, WriteOptions{}); err != nil {
		t.Fatal(err)
	}
	for first := range names[1:] {
		now.Store(int64(first))
		for end := time.Now().Add(20 * time.Second); ; time.Sleep(time.Millisecond) {
			epoch := c.table().ring.Epoch
			if epoch == uint64(first+1) {
				break
			}
			if time.Now().After(end) {
				t.Fatalf("it knows ring %d, not %d", epoch, first+1)
			}
		}
	}
	if _, err := c.Put(t.Context(), []byte("k"), nil, WriteOptions{}); err != nil {
		t.Error(err)
	}
	for end := time.Now().Add(20 * time.Second); ; time.Sleep(time.Millisecond) {
		conns := len(c.table().conns)
		if conns <= 3 { // to the members and to the address that it was given
			break
		}
		if time.Now().After(end) {
			t.Fatalf("%d connections are left", conns)
		}
	}
}

// Another request discards the ring of a node that has been converted, while a watcher leaves that node.
func TestWatchersMoveWithoutRing(t *testing.T) {
	c := NewClusterClient([]string{"a"}, nil, nil)
	defer c.Close()
	c.moveWatchers("")
}
