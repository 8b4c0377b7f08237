package systemtest

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"kvd/cmd/kvd/internal/commands"
	"kvd/cmd/kvd/internal/status"
	"kvd/cmd/kvprove/testform"
	"kvd/replication/client"
	"kvd/replication/wire"
)

// TestClusterGrows grows a cluster from one node to three or more and shrinks it back to three,
// while clients read and write and faults hit one node at a time, including joining nodes, leaving
// nodes and voters. No acknowledged write may be lost, no deleted value may reappear, no strict
// read may be stale, and all replicas must converge.
func TestClusterGrows(t *testing.T) {
	systemTest(t)
	if testform.Race && *budget == 0 {
		t.Skip("real processes; they take minutes with the race detector; set -budget=1s to run them")
	}
	skipUnlessLong(t, "real processes under faults")
	t.Parallel()
	g := newElasticCluster(t, 1)
	g.preload()
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	var wg sync.WaitGroup
	registers := g.startRegisterClients(ctx, &wg, g.stats)
	keys, stopClients := g.startClients(g.stats)
	g.resize(3)
	limit := 4
	if *budget > 0 {
		limit = 5
	}
	for began := time.Now(); ; {
		g.resize(limit)
		g.resize(3)
		if time.Since(began) > *budget {
			break
		}
	}
	time.Sleep(500 * time.Millisecond)
	stop()
	wg.Wait()
	stopClients()

	took := g.awaitConvergence(keyNames(keys), time.Minute)
	g.checkKeys(keys)
	operations := 0
	for _, r := range registers {
		operations += r.check(t)
	}
	objects := g.compareDisks()
	if want := preloadKeys * 3; objects < want {
		t.Errorf("%d objects on disk, want at least %d", objects, want)
	}
	t.Logf("%s\nconverged in %v; %d objects equal on disk; %d operations on registers", g.stats,
		took.Round(time.Millisecond), objects, operations)
	for what, times := range g.events {
		count(t, "cluster "+what, times)
	}
	count(t, "cluster writes acknowledged", g.stats.acked.Load())
	count(t, "cluster requests", g.stats.requests())
}

// elasticCluster is a chaosCluster whose membership changes.
type elasticCluster struct {
	*chaosCluster
	stats   *chaosStats
	admin   *client.ClusterClient
	events  map[string]int64
	created int // the number of nodes created so far
}

const (
	preloadKeys       = 3000 // keys written before the first membership change
	preloadValueBytes = 1000
	rebalanceTimeout  = 5 * time.Minute // for steps that take seconds on an idle machine
)

// newElasticCluster starts a cluster of one node, or of n nodes from a member list.
func newElasticCluster(t *testing.T, n int) *elasticCluster { return newElasticClusterOf(t, "kvd", n) }

func newElasticClusterOf(t *testing.T, binary string, n int, flags ...string) *elasticCluster {
	t.Helper()
	g := &elasticCluster{chaosCluster: emptyChaosCluster(t, drawSeed(t)), stats: newChaosStats(),
		events: map[string]int64{}, created: n}
	g.Flags = slices.Concat(g.Flags, flags)
	if n == 1 {
		first := g.add("n1")
		first.clusterFlags = []string{"--advertise", first.proxy.Addr()}
		g.start(0)
	} else {
		g.startListed(n, binary)
	}
	g.admin = g.client(0)
	t.Cleanup(func() { _ = g.admin.Close() })
	return g
}

// await polls until cond holds, and fails the test after rebalanceTimeout.
func (g *elasticCluster) await(what string, cond func() bool) {
	g.t.Helper()
	for began := time.Now(); !cond(); time.Sleep(10 * time.Millisecond) {
		if time.Since(began) > rebalanceTimeout {
			g.t.Fatalf("timed out after %v waiting until %s: %s", rebalanceTimeout, what, g.describeMembership())
		}
	}
}

// preload writes enough data for rebalancing to take a while.
func (g *elasticCluster) preload() {
	g.t.Helper()
	pairs := make([]client.Pair, preloadKeys)
	for i := range pairs {
		pairs[i] = client.Pair{Key: fmt.Appendf(nil, "ballast%d", i), Value: make([]byte, preloadValueBytes)}
	}
	if err := g.admin.PutAll(g.t.Context(), pairs, client.WriteOptions{}, nil); err != nil {
		g.t.Fatal(err)
	}
}

// resize adds or removes nodes until there are n. Each change is made during a fault. With -budget,
// faults continue until rebalancing has finished.
func (g *elasticCluster) resize(n int) {
	g.t.Helper()
	began := time.Now()
	var todo []func() error
	var leaving []*chaosNode
	for len(g.nodes) < n {
		todo = append(todo, g.prepareJoin())
	}
	for _, i := range g.r.Perm(len(g.nodes))[:len(g.nodes)-n] {
		x := g.nodes[i]
		x.leaving, leaving = true, append(leaving, x)
		todo = append(todo, func() error { return g.remove(x.ID) })
	}
	injected := 0
	for isSettled := false; len(todo) > 0 || !isSettled; isSettled = g.isSettled(n) {
		switch {
		case time.Since(began) > rebalanceTimeout:
			g.t.Fatalf("after %v the cluster has not settled with %d nodes: %s", rebalanceTimeout, n,
				g.describeMembership())
		case len(todo) > 0:
			g.injectFault(todo[0])
			todo = todo[1:]
		case *budget > 0:
			g.injectFault(nil)
		default:
			time.Sleep(100 * time.Millisecond)
			continue
		}
		injected++
	}
	for _, x := range leaving {
		g.awaitRemovedExit(x)
	}
	g.events["troubles amid moves"] += int64(injected)
	g.t.Logf("%d nodes after %v and %d faults", n, time.Since(began).Round(time.Millisecond),
		injected)
}

// prepareJoin creates a node and returns a function that starts it with --join.
func (g *elasticCluster) prepareJoin(flags ...string) func() error {
	var proxyAddrs []string
	for _, x := range g.nodes {
		if x.IsStarted() {
			proxyAddrs = append(proxyAddrs, x.proxy.Addr())
		}
	}
	g.created++
	x := g.add(fmt.Sprintf("n%d", g.created))
	x.clusterFlags = append([]string{"--advertise", x.proxy.Addr(), "--join", strings.Join(proxyAddrs, ",")},
		flags...)
	i := len(g.nodes) - 1
	return func() error { return g.tryStart(i) }
}

// remove runs kvd node remove, and retries after an error as an operator would.
func (g *elasticCluster) remove(id string) error {
	for began := time.Now(); ; {
		err := g.command("node", "remove", id, "--yes")
		if err == nil || strings.Contains(err.Error(), "is not a member") {
			return nil
		}
		if time.Since(began) > rebalanceTimeout {
			return err
		}
	}
}

// injectFault applies a random fault to one node. If do is not nil, it runs during the fault.
func (g *elasticCluster) injectFault(do func() error) {
	g.t.Helper()
	time.Sleep(time.Duration(g.r.IntN(300)) * time.Millisecond)
	var up []int
	for i, x := range g.nodes {
		if x.IsStarted() {
			up = append(up, i)
		}
	}
	if g.r.IntN(4) == 0 {
		g.events["lossy times"]++
		g.degradeNetwork(1+g.r.IntN(10), g.r.IntN(5), time.Duration(1+g.r.IntN(20))*time.Millisecond)
	}
	i, kind := up[g.r.IntN(len(up))], nodeFaults[g.r.IntN(len(nodeFaults))]
	x := g.nodes[i]
	g.events[kind.name]++
	end := kind.begin(g.chaosCluster, i)
	g.stats.noteFault(kind.name, x.ID)
	done := make(chan error, 1)
	if do == nil {
		done <- nil
	} else {
		go func() { done <- do() }()
	}
	time.Sleep(g.faultDuration())
	end()
	g.degradeNetwork(0, 0, 0)
	g.stats.noteFault("the end of " + kind.name)
	if err := <-done; err != nil {
		g.t.Fatal(err)
	}
}

// members fetches the current membership.
func (g *elasticCluster) members() (wire.ClusterMembers, error) {
	ctx, cancel := context.WithTimeout(g.t.Context(), 5*time.Second)
	defer cancel()
	return g.admin.Members(ctx, nil, false)
}

// isSettled reports whether the cluster has n members and is not rebalancing. It checks twice,
// because further moves may be planned shortly after the previous ones finish.
func (g *elasticCluster) isSettled(n int) bool {
	for attempt := range 2 {
		if attempt > 0 {
			time.Sleep(commands.PollInterval)
		}
		if m, err := g.members(); err != nil || len(m.Members) != n || !status.IsSettled(&m) {
			return false
		}
	}
	return true
}

// describeMembership returns each node's view of the membership, for failure messages.
func (g *elasticCluster) describeMembership() string {
	var b strings.Builder
	m, err := g.members()
	fmt.Fprintf(&b, "\nthe admin client received: %v, %+v", err, m)
	for i, x := range g.nodes {
		k := g.client(i)
		ctx, cancel := context.WithTimeout(g.t.Context(), 5*time.Second)
		m, err := k.Members(ctx, nil, false)
		cancel()
		_ = k.Close()
		fmt.Fprintf(&b, "\n%s at %s: %v, turn %d, %+v, waits: %s", x.ID, x.Addr, err, m.Version, m.Progress,
			m.Waits)
		for _, y := range m.Members {
			fmt.Fprintf(&b, "\n\t%s at %s: %s, %s, %d partitions, votes: %v", y.ID, y.Addr, y.State,
				y.Alive, y.Partitions, y.Voter)
		}
	}
	return b.String()
}

// awaitRemovedExit checks that the process of a removed node exits by itself and logs the reason.
func (g *elasticCluster) awaitRemovedExit(x *chaosNode) {
	g.t.Helper()
	if x.IsStarted() {
		select {
		case <-x.Exited:
		case <-time.After(rebalanceTimeout):
			g.t.Fatalf("%s was removed, but its process is still running", x.ID)
		}
		_ = x.Wait()
	}
	if output := x.LogTail(100); !strings.Contains(output, "is no longer a member of") {
		g.t.Errorf("%s did not log why it exited: %s", x.ID, output)
	}
	x.proxy.Close()
	g.nodes = slices.DeleteFunc(g.nodes, func(o *chaosNode) bool { return o == x })
}
