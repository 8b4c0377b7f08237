package systemtest

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"kvd/cmd/kvd/internal/kvdtest"
	"kvd/cmd/kvprove/testform"
	"kvd/cmd/kvprove/udpproxy"
	"kvd/lsm"
	"kvd/lsm/vfs"
	"kvd/replication/client"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// smallMemory are the flags that let several nodes run on one machine.
var smallMemory = []string{"--memtable", "8MiB", "--cache", "8MiB"}

// chaosCluster is a cluster of kvd processes, each behind a proxy that injects network faults.
type chaosCluster struct {
	*kvdtest.Cluster
	t           *testing.T
	r           *rand.Rand
	nodes       []*chaosNode
	listenAddrs sync.Map // maps an advertised address to the listen address of the node

	prepare func(*kvdtest.Member) // if set, it is called for each new node
}

type chaosNode struct {
	*kvdtest.Member
	proxy        *udpproxy.Proxy
	clusterFlags []string // flags that bootstrap or join the cluster
	stopped      bool     // by SIGSTOP
	leaving      bool     // being removed: the process exits by itself and may refuse to restart
}

// newChaosCluster starts n nodes from a member list.
func newChaosCluster(t *testing.T, seed uint64, n int) *chaosCluster {
	t.Helper()
	c := emptyChaosCluster(t, seed)
	c.startListed(n, "kvd")
	return c
}

func (c *chaosCluster) startListed(n int, binary string) {
	c.t.Helper()
	var list []string
	for i := range n {
		x := c.add(fmt.Sprintf("n%d", i+1))
		list = append(list, x.ID+"="+x.proxy.Addr())
	}
	for _, x := range c.nodes {
		x.Binary, x.clusterFlags = binary, []string{"--cluster", strings.Join(list, ",")}
	}
	c.bootstrap()
}

func emptyChaosCluster(t *testing.T, seed uint64) *chaosCluster {
	t.Helper()
	c := &chaosCluster{t: t, r: rand.New(rand.NewPCG(seed, 11))}
	t.Cleanup(func() { // runs after the nodes were killed
		for _, n := range c.nodes {
			n.proxy.Close()
		}
	})
	c.Cluster = kvdtest.NewCluster(t)
	c.Flags = smallMemory
	return c
}

// add creates a node and its proxy without starting the node.
func (c *chaosCluster) add(id string) *chaosNode {
	c.t.Helper()
	x := &chaosNode{Member: c.Add(id)}
	if c.prepare != nil {
		c.prepare(x.Member)
	}
	var err error
	if x.proxy, err = udpproxy.New(x.Addr); err != nil {
		c.t.Fatal(err)
	}
	c.listenAddrs.Store(x.Addr, x.Addr)
	c.listenAddrs.Store(x.proxy.Addr(), x.Addr)
	for _, o := range c.nodes {
		o.proxy.Peer(x.Addr)
		x.proxy.Peer(o.Addr)
	}
	c.nodes = append(c.nodes, x)
	return x
}

func (c *chaosCluster) start(i int) {
	c.t.Helper()
	if err := c.tryStart(i); err != nil && !c.nodes[i].leaving {
		c.t.Fatal(err)
	}
}

// bootstrap starts all nodes, which have a member list.
func (c *chaosCluster) bootstrap() {
	c.t.Helper()
	if err := testform.Together(len(c.nodes), c.tryStart); err != nil {
		c.t.Fatal(err)
	}
}

func (c *chaosCluster) tryStart(i int) error {
	return c.Start(c.nodes[i].Member, c.nodes[i].clusterFlags...)
}

func (c *chaosCluster) kill(i int) {
	c.nodes[i].Kill()
	c.nodes[i].stopped = false
}

// pause sends SIGSTOP or SIGCONT to node i.
func (c *chaosCluster) pause(i int, stop bool) {
	n := c.nodes[i]
	if !n.IsStarted() || n.stopped == stop {
		return
	}
	signal := syscall.SIGCONT
	if stop {
		signal = syscall.SIGSTOP
	}
	if err := n.Signal(signal); err != nil {
		c.t.Error(err)
	}
	n.stopped = stop
}

// cut blocks or unblocks packets from one node to another, regardless of which opened the
// connection.
func (c *chaosCluster) cut(from, to int, stop bool) {
	a, b := c.nodes[from], c.nodes[to]
	b.proxy.Peer(a.Addr).CutToTarget.Store(stop)
	a.proxy.Peer(b.Addr).CutFromTarget.Store(stop)
}

// isolate blocks or unblocks all packets between node i and the other nodes.
func (c *chaosCluster) isolate(i int, stop bool) {
	for j := range c.nodes {
		if j != i {
			c.cut(i, j, stop)
			c.cut(j, i, stop)
		}
	}
}

// degradeNetwork makes the proxies drop and duplicate a share of the packets, and delay all of
// them.
func (c *chaosCluster) degradeNetwork(lossPercent, duplicatePercent int, delay time.Duration) {
	for _, n := range c.nodes {
		n.proxy.PeerLossPercent.Store(int64(lossPercent))
		n.proxy.PeerDuplicatePercent.Store(int64(duplicatePercent))
		n.proxy.PeerDelay.Store(int64(delay))
	}
}

// client returns a cluster client that bypasses the proxies.
func (c *chaosCluster) client(first int) *client.ClusterClient {
	return c.Client(func(addr string) string {
		real, _ := c.listenAddrs.Load(addr)
		return real.(string)
	}, c.nodes[first].Addr)
}

// command runs kvd with the addresses of all nodes.
func (c *chaosCluster) command(args ...string) error {
	return c.Run(c.addresses(func(n *chaosNode) string { return n.proxy.Addr() }), args...)
}

// awaitConvergence waits until no hints remain and all owners of keys agree. It returns the time
// that it waited.
func (c *chaosCluster) awaitConvergence(keys []string, timeout time.Duration) time.Duration {
	c.t.Helper()
	began := time.Now()
	ctx := context.Background()
	var clients []*client.ClusterClient
	for i := range c.nodes {
		clients = append(clients, c.client(i))
	}
	defer func() {
		for _, k := range clients {
			_ = k.Close()
		}
	}()
	for {
		left := ""
		for i, k := range clients {
			r, err := k.Ring(ctx)
			if err != nil {
				left = fmt.Sprintf("%s: %v", c.nodes[i].ID, err)
				continue
			}
			for _, m := range r.Members {
				if m.Hints > 0 {
					left = fmt.Sprintf("%s has %d hints for %s", c.nodes[i].ID, m.Hints, m.ID)
				}
			}
		}
		for _, key := range keys {
			if left != "" {
				break
			}
			left = c.differs(ctx, clients[0], key)
		}
		if left == "" {
			return time.Since(began)
		}
		if time.Since(began) > timeout {
			c.t.Fatalf("after %v the replicas have not converged: %s", time.Since(began), left)
		}
		time.Sleep(200 * time.Millisecond)
	}
}

func (c *chaosCluster) differs(ctx context.Context, k *client.ClusterClient, key string) string {
	x, err := k.Explain(ctx, []byte(key))
	if err != nil {
		return fmt.Sprintf("%s: %v", key, err)
	}
	digest := x.Replicas[0].Digest
	for _, r := range x.Replicas {
		switch {
		case r.Response == "none" || r.Response == "failed":
			return fmt.Sprintf("%s: %s does not respond", key, r.Node)
		case r.Owner && r.Digest != digest:
			return fmt.Sprintf("%s: %s and %s differ", key, x.Replicas[0].Node, r.Node)
		case !r.Owner && r.Digest != "":
			return fmt.Sprintf("%s: %s stores the key but does not own it", key, r.Node)
		}
	}
	return ""
}

// ring returns the current ring as the cluster reports it.
func (c *chaosCluster) ring() wire.Ring {
	c.t.Helper()
	k := c.client(0)
	defer k.Close()
	r, err := k.Ring(c.t.Context())
	if err != nil {
		c.t.Fatal(err)
	}
	return r
}

// owners returns the nodes that hold a partition.
func owners(r *wire.Ring, part ring.Partition) (ids []string) {
	for _, i := range r.Owners[part] {
		ids = append(ids, string(r.Members[i].ID))
	}
	return ids
}

// stop shuts node i down with SIGTERM and checks that it exits with 0.
func (c *chaosCluster) stop(i int) {
	c.t.Helper()
	n := c.nodes[i]
	if err := n.Signal(syscall.SIGTERM); err != nil {
		c.t.Fatal(err)
	}
	if err := n.Wait(); err != nil {
		c.t.Errorf("%s after SIGTERM: %v", n.ID, err)
	}
}

// compareDisks stops the nodes and compares what they have on disk, byte for byte.
func (c *chaosCluster) compareDisks() (objects int) {
	c.t.Helper()
	r := c.ring()
	held := make([]map[string]string, len(c.nodes))
	for i, n := range c.nodes {
		c.stop(i)
		db, err := lsm.Open(n.Data, lsm.Options{ReadOnly: true})
		if err != nil {
			c.t.Fatal(err)
		}
		held[i] = map[string]string{}
		it := db.NewIter(lsm.IterOptions{Lower: []byte{'d'}, Upper: []byte{'e'}})
		for key, value := range it.All() {
			held[i][string(key)] = string(value)
		}
		if err := errors.Join(it.Close(), db.Close()); err != nil {
			c.t.Fatal(err)
		}
		v, err := lsm.Verify(vfs.OS, n.Data, nil)
		if err != nil || len(v.Damages) > 0 {
			c.t.Errorf("%s: %v, %v", n.ID, v.Damages, err)
		}
	}
	for i, mine := range held {
		for key, value := range mine {
			owners := owners(&r, ring.Partition(key[1])<<8|ring.Partition(key[2]))
			if !slices.Contains(owners, c.nodes[i].ID) {
				c.t.Errorf("%s stores %q but does not own it", c.nodes[i].ID, key)
			}
			objects++
			for j, n := range c.nodes {
				if slices.Contains(owners, n.ID) && held[j][key] != value {
					c.t.Errorf("%s and %s differ in %q", c.nodes[i].ID, n.ID, key[3:])
				}
			}
		}
	}
	return objects
}

func (c *chaosCluster) wipe(i int) {
	c.kill(i)
	c.Wipe(c.nodes[i].Member)
}

// retry calls do until it succeeds, for operations that fail while nodes connect or recover.
func (c *chaosCluster) retry(do func() error) {
	c.t.Helper()
	if err := kvdtest.Retry(2*time.Minute, do); err != nil {
		c.t.Fatal(err)
	}
}
