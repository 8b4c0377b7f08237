package netquic

import (
	"encoding/binary"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
)

// update sets the peers of n to nodes, excluding n itself.
func (n *node) update(t testing.TB, nodes ...*node) {
	t.Helper()
	peers := map[string]string{}
	for _, other := range nodes {
		if other != n {
			peers[other.s.o.Cluster.name] = other.s.Addr().String()
		}
	}
	if err := n.peers.Update(peers); err != nil {
		t.Error(err)
	}
}

// startWithoutPeers starts a node that has no peers yet. Its timeouts are long enough for a busy machine.
func startWithoutPeers(t testing.TB, dir, name string) *node {
	t.Helper()
	return startNode(t, "127.0.0.1:0", Options{Cluster: clusterIdentity(t, dir, name)},
		PeerOptions{IdleTimeout: 15 * time.Second}, &inbox{slow: 10 * time.Millisecond})
}

func waitLinks(t testing.TB, count int, nodes ...*node) {
	t.Helper()
	for _, n := range nodes {
		waitPeers(t, n, func(m PeerMetrics) bool {
			return m.Connected == count && m.Incoming == count
		})
	}
}

// TestClusterGrowsAndShrinks goes from one node to three and back to two. Traffic between the first
// two nodes must be unaffected.
func TestClusterGrowsAndShrinks(t *testing.T) {
	dir := authority(t)
	a, b, c := startWithoutPeers(t, dir, "a"), startWithoutPeers(t, dir, "b"), startWithoutPeers(t, dir, "c")
	if a.peers.Send("b", Request, nil) {
		t.Error("sent to a node that is not known")
	}
	a.update(t, b)
	b.update(t, a)
	waitLinks(t, 1, a, b)

	talk := func(from *node, to string, stop chan struct{}) (sent uint64) {
		for {
			select {
			case <-stop:
				return sent
			default:
			}
			if from.peers.Send(to, Request, binary.LittleEndian.AppendUint64(nil, sent)) {
				sent++
			} else {
				t.Error("dropped")
			}
			time.Sleep(50 * time.Microsecond)
		}
	}
	var wg sync.WaitGroup
	var sent [2]uint64
	stop := make(chan struct{})
	wg.Go(func() { sent[0] = talk(a, "b", stop) })
	wg.Go(func() { sent[1] = talk(b, "a", stop) })
	for range 3 {
		for _, n := range []*node{a, b, c} {
			n.update(t, a, b, c)
		}
		waitLinks(t, 2, a, b, c)
		a.update(t, a, b)
		b.update(t, a, b)
		waitLinks(t, 1, a, b)
		waitLinks(t, 0, c)
	}
	close(stop)
	wg.Wait()
	for i, n := range []*node{b, a} {
		from := []string{"a", "b"}[i]
		eventually(t, func() any { return len(n.in.from(from)) },
			func() bool { return len(n.in.from(from)) >= int(sent[i]) })
		for seq, msg := range n.in.from(from) {
			if got := binary.LittleEndian.Uint64(msg); got != uint64(seq) {
				t.Fatalf("message %d from %s is %d", seq, from, got)
			}
		}
		want := "up " + from + strings.Repeat(", up c, down c", 3)
		eventually(t, func() any { return n.in.history() + ", want " + want },
			func() bool { return n.in.history() == want })
	}
}

// TestRemovedPeer checks that a removed peer learns why its connections close, and is rejected
// afterwards.
func TestRemovedPeer(t *testing.T) {
	dir := authority(t)
	a, b := startWithoutPeers(t, dir, "a"), startWithoutPeers(t, dir, "b")
	a.update(t, b)
	b.update(t, a)
	waitLinks(t, 1, a, b)
	a.update(t)
	if s := a.peers.Status(); len(s) != 0 || a.peers.Send("b", Request, nil) {
		t.Errorf("it is still a peer: %+v", s)
	}
	for n, remote := range map[*node]bool{a: false, b: true} {
		eventually(t, func() any { return n.in.history() }, func() bool { return n.in.lastDown() != nil })
		var ce *CloseError
		if err := n.in.lastDown(); !errors.As(err, &ce) || ce.Reason != ReasonRemoved || ce.Remote != remote {
			t.Errorf("down for %v", err)
		}
	}
	eventually(t, func() any { return b.in.refusals() }, func() bool { return b.in.refusals() != "" })
	waitPeers(t, a, func(m PeerMetrics) bool {
		return m.Connected == 0 && m.Incoming == 0 && m.Closed["no longer a member"] == 1
	})
	a.update(t, b)
	waitLinks(t, 1, a, b)
}

// TestPeerMoves changes a peer's address to one where another process has its name.
func TestPeerMoves(t *testing.T) {
	dir := authority(t)
	a, old, next := startWithoutPeers(t, dir, "a"), startWithoutPeers(t, dir, "b"), startWithoutPeers(t, dir, "b")
	for _, b := range []*node{old, next} { // they admit it, but do not connect to it
		if err := b.peers.Update(map[string]string{"a": silent(t)}); err != nil {
			t.Fatal(err)
		}
	}
	a.update(t, old)
	waitPeers(t, a, func(m PeerMetrics) bool { return m.Connected == 1 })
	a.update(t, next)
	eventually(t, func() any { return a.in.history() },
		func() bool { return a.in.history() == "up b, down b, up b" })
	if !a.peers.Send("b", Request, []byte("x")) {
		t.Error("dropped")
	}
	eventually(t, func() any { return "not there" }, func() bool { return len(next.in.from("a")) == 1 })
	if s := a.peers.Status()[0]; s.Addr != next.s.Addr().String() {
		t.Errorf("%+v", s)
	}
}

// TestBadUpdate checks that an invalid Update changes nothing.
func TestBadUpdate(t *testing.T) {
	nodes := cluster(t, 2, Options{}, PeerOptions{})
	p := nodes[0].peers
	addr := nodes[1].s.Addr().String()
	for name, bad := range map[string]string{"n/2": addr, "ca": addr, "": addr, "n0": addr, "n2": "host",
		"n3": "host:", "n4": "host:99999", "n5": ""} {
		if err := p.Update(map[string]string{"n6": addr, name: bad}); err == nil {
			t.Errorf("%q at %q was taken", name, bad)
		}
	}
	if s := p.Status(); len(s) != 1 || s[0].Name != "n1" || !s[0].Connected {
		t.Errorf("%+v", s)
	}
	if h := nodes[0].in.history(); h != "up n1" {
		t.Error(h)
	}
	nodes[0].stop()
	if err := p.Update(nil); err != ErrClosed {
		t.Errorf("after the end: %v", err)
	}
}

// TestConcurrentUpdates changes the peer lists of three nodes concurrently, under traffic. The last
// list must win, and PeerUp and PeerDown must alternate.
func TestConcurrentUpdates(t *testing.T) {
	testform.Slow(t)
	dir := authority(t)
	var nodes []*node
	addrs := map[string]string{}
	for i := range 3 {
		n := startWithoutPeers(t, dir, fmt.Sprintf("n%d", i))
		nodes = append(nodes, n)
		addrs[n.s.o.Cluster.name] = n.s.Addr().String()
	}
	elsewhere := silent(t)
	change := func(r *rand.Rand, n *node) error {
		peers := maps.Clone(addrs)
		delete(peers, n.s.o.Cluster.name)
		for name := range addrs {
			switch _, ok := peers[name]; {
			case ok && r.IntN(3) == 0:
				delete(peers, name)
			case ok && r.IntN(4) == 0:
				peers[name] = elsewhere
			}
		}
		return n.peers.Update(peers)
	}
	var wg sync.WaitGroup
	var over atomic.Bool
	for i, n := range nodes {
		for j := range 2 {
			r := rand.New(rand.NewPCG(uint64(i), uint64(j)))
			wg.Go(func() {
				for range 60 {
					if err := change(r, n); err != nil {
						t.Error(err)
					}
					time.Sleep(time.Duration(r.IntN(5000)) * time.Microsecond)
				}
			})
		}
		go func() {
			for !over.Load() {
				for name := range addrs {
					n.peers.Send(name, Class(rand.N(classCount)), []byte("x"))
				}
				n.peers.Metrics()
				n.peers.Status()
				time.Sleep(100 * time.Microsecond)
			}
		}()
	}
	wg.Wait()
	for _, n := range nodes {
		n.update(t, nodes...)
	}
	waitLinks(t, 2, nodes...)
	over.Store(true)

	for i, n := range nodes { // shutdown also races with updates
		r := rand.New(rand.NewPCG(uint64(i), 2))
		wg.Go(func() {
			for change(r, n) == nil {
				time.Sleep(time.Millisecond)
			}
		})
		n.stop()
	}
	wg.Wait()
	for _, n := range nodes {
		up := map[string]bool{}
		for _, e := range strings.Split(n.in.history(), ", ") {
			what, name, _ := strings.Cut(e, " ")
			if up[name] == (what == "up") {
				t.Fatalf("%s twice in a row: %s", e, n.in.history())
			}
			up[name] = what == "up"
		}
		for name := range up {
			if up[name] {
				t.Errorf("nobody was told that %s is down: %s", name, n.in.history())
			}
		}
	}
}
