package main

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
	"kvd/replication/client"
	"kvd/replication/wire"
)

// TestClusterGrows has a cluster grow from one node to three and more and shrink to three again,
// while clients write and read, and one node after the other is in trouble: those that come, those
// that leave, those that vote. Nothing acknowledged is lost, nothing deleted comes back, no strict
// read is stale, and in the end all owners have the same.
func TestClusterGrows(t *testing.T) {
	if raceDetector && *budget == 0 {
		t.Skip("real processes; with the detector they take minutes, for which -budget=1s asks")
	}
	skipUnlessLong(t, "real processes under faults")
	t.Parallel()
	g := newGrowth(t, 1)
	g.fill()
	ctx, stop := context.WithCancel(t.Context())
	defer stop()
	var wg sync.WaitGroup
	registers := g.workOnRegisters(ctx, &wg, g.stats)
	keys, rest := g.work(g.stats)
	g.to(3)
	most := 4
	if *budget > 0 {
		most = 5
	}
	for began := time.Now(); ; {
		g.to(most)
		g.to(3)
		if time.Since(began) > *budget {
			break
		}
	}
	time.Sleep(500 * time.Millisecond)
	stop()
	wg.Wait()
	rest()

	took := g.settled(names(keys), time.Minute)
	g.checkKeys(keys)
	operations := 0
	for _, r := range registers {
		operations += r.check(t)
	}
	objects := g.compareDisks()
	if want := ballast * 3; objects < want {
		t.Errorf("%d objects on disk, want %d and more", objects, want)
	}
	t.Logf("%s\nconverged in %v; %d objects equal on disk; %d operations on registers", g.stats,
		took.Round(time.Millisecond), objects, operations)
	for what, times := range g.events {
		count(t, "cluster "+what, times)
	}
	count(t, "cluster writes acknowledged", g.stats.acked.Load())
	count(t, "cluster requests", g.stats.requests())
}

// growth is a cluster whose members come and go.
type growth struct {
	*chaosCluster
	stats  *chaosStats
	asker  *client.ClusterClient
	events map[string]int64
	named  int // nodes so far
}

const (
	ballast      = 3000 // keys that are there from the beginning
	ballastBytes = 1000
	movesMax     = 5 * time.Minute // for what takes seconds on a machine at rest
)

// newGrowth makes a cluster of one node, or of several that a list names.
func newGrowth(t *testing.T, n int) *growth { return newGrowthOf(t, "kvd", n) }

func newGrowthOf(t *testing.T, binary string, n int) *growth {
	t.Helper()
	g := &growth{chaosCluster: emptyChaosCluster(t, drawSeed(t)), stats: newChaosStats(),
		events: map[string]int64{}, named: n}
	if n == 1 {
		first := g.add("n1")
		first.origin = []string{"--advertise", first.proxy.addr()}
		g.start(0)
	} else {
		g.startListed(n, binary)
	}
	g.asker = g.client(0)
	t.Cleanup(func() { _ = g.asker.Close() })
	return g
}

// await waits until something is so.
func (g *growth) await(what string, is func() bool) {
	g.t.Helper()
	for began := time.Now(); !is(); time.Sleep(10 * time.Millisecond) {
		if time.Since(began) > movesMax {
			g.t.Fatalf("%v passed before %s: %s", movesMax, what, g.state())
		}
	}
}

// fill writes what takes a while to move.
func (g *growth) fill() {
	g.t.Helper()
	pairs := make([]client.Pair, ballast)
	for i := range pairs {
		pairs[i] = client.Pair{Key: fmt.Appendf(nil, "ballast%d", i), Value: make([]byte, ballastBytes)}
	}
	if err := g.asker.PutAll(g.t.Context(), pairs, client.WriteOptions{}, nil); err != nil {
		g.t.Fatal(err)
	}
}

// to changes the number of nodes. Each comes or is sent away amid trouble; in the long form that
// goes on until all has moved.
func (g *growth) to(n int) {
	g.t.Helper()
	began := time.Now()
	var todo []func() error
	var leaving []*chaosNode
	for len(g.nodes) < n {
		todo = append(todo, g.joining())
	}
	for _, i := range g.r.Perm(len(g.nodes))[:len(g.nodes)-n] {
		x := g.nodes[i]
		x.leaves, leaving = true, append(leaving, x)
		todo = append(todo, func() error { return g.remove(x.id) })
	}
	troubles := 0
	for isSettled := false; len(todo) > 0 || !isSettled; isSettled = g.isSettled(n) {
		switch {
		case time.Since(began) > movesMax:
			g.t.Fatalf("after %v the cluster is not one of %d nodes: %s", movesMax, n, g.state())
		case len(todo) > 0:
			g.trouble(todo[0])
			todo = todo[1:]
		case *budget > 0:
			g.trouble(nil)
		default:
			time.Sleep(100 * time.Millisecond)
			continue
		}
		troubles++
	}
	for _, x := range leaving {
		g.farewell(x)
	}
	g.events["troubles amid moves"] += int64(troubles)
	g.t.Logf("%d nodes after %v and %d troubles", n, time.Since(began).Round(time.Millisecond),
		troubles)
}

// joining makes a node and returns what starts it.
func (g *growth) joining(flags ...string) func() error {
	var proxyAddrs []string
	for _, x := range g.nodes {
		if x.running != nil {
			proxyAddrs = append(proxyAddrs, x.proxy.addr())
		}
	}
	g.named++
	x := g.add(fmt.Sprintf("n%d", g.named))
	x.origin = append([]string{"--advertise", x.proxy.addr(), "--join", strings.Join(proxyAddrs, ",")},
		flags...)
	i := len(g.nodes) - 1
	return func() error { return g.tryStart(i) }
}

// remove has a node leave. An operator repeats a command that was not answered.
func (g *growth) remove(id string) error {
	for began := time.Now(); ; {
		err := g.command("node", "remove", id, "--yes")
		if err == nil || strings.Contains(err.Error(), "is not a member") ||
			strings.Contains(err.Error(), "is no member") { // from an older version
			return nil
		}
		if time.Since(began) > movesMax {
			return err
		}
	}
}

// trouble befalls one node, and something may be done meanwhile.
func (g *growth) trouble(do func() error) {
	g.t.Helper()
	time.Sleep(time.Duration(g.r.IntN(300)) * time.Millisecond)
	var up []int
	for i, x := range g.nodes {
		if x.running != nil {
			up = append(up, i)
		}
	}
	if g.r.IntN(4) == 0 {
		g.events["lossy times"]++
		g.lossy(1+g.r.IntN(10), g.r.IntN(5), time.Duration(1+g.r.IntN(20))*time.Millisecond)
	}
	i, kind := up[g.r.IntN(len(up))], troubles[g.r.IntN(len(troubles))]
	x := g.nodes[i]
	g.events[kind.name]++
	end := kind.begin(g.chaosCluster, i)
	g.stats.befall(kind.name, x.id)
	done := make(chan error, 1)
	if do == nil {
		done <- nil
	} else {
		go func() { done <- do() }()
	}
	time.Sleep(g.troubleTime())
	end()
	g.lossy(0, 0, 0)
	g.stats.befall("the end of " + kind.name)
	if err := <-done; err != nil {
		g.t.Fatal(err)
	}
}

// members asks who the members are.
func (g *growth) members() (wire.ClusterMembers, error) {
	ctx, cancel := context.WithTimeout(g.t.Context(), 5*time.Second)
	defer cancel()
	return g.asker.Members(ctx, nil, false)
}

// IsSettled reports whether there are so many members, and nothing moves: at the end of some moves
// others may be planned a moment later.
func (g *growth) isSettled(n int) bool {
	for look := range 2 {
		if look > 0 {
			time.Sleep(commands.PollInterval)
		}
		if m, err := g.members(); err != nil || len(m.Members) != n || !status.IsSettled(&m) {
			return false
		}
	}
	return true
}

// state is what each node says of the members.
func (g *growth) state() string {
	var b strings.Builder
	m, err := g.members()
	fmt.Fprintf(&b, "\nwho asks was told: %v, %+v", err, m)
	for i, x := range g.nodes {
		k := g.client(i)
		ctx, cancel := context.WithTimeout(g.t.Context(), 5*time.Second)
		m, err := k.Members(ctx, nil, false)
		cancel()
		_ = k.Close()
		fmt.Fprintf(&b, "\n%s at %s: %v, turn %d, %+v, waits: %s", x.id, x.addr, err, m.Turn, m.Progress,
			m.Waits)
		for _, y := range m.Members {
			fmt.Fprintf(&b, "\n\t%s at %s: %s, %s, %d partitions, votes: %v", y.ID, y.Addr, y.State,
				y.Alive, y.Partitions, y.Voter)
		}
	}
	return b.String()
}

// farewell sees to it that the process of a node that has left ends by itself and says why.
func (g *growth) farewell(x *chaosNode) {
	g.t.Helper()
	if x.running != nil {
		ended := make(chan error, 1)
		go func() { ended <- x.running.cmd.Wait() }()
		select {
		case <-ended:
		case <-time.After(movesMax):
			g.t.Fatalf("%s has left, and its process goes on", x.id)
		}
		x.running = nil
	}
	if said := g.said(x, 100); !strings.Contains(said, "is no longer a member of") {
		g.t.Errorf("%s does not say why it has ended: %s", x.id, said)
	}
	g.drop(slices.Index(g.nodes, x))
	g.nodes = slices.DeleteFunc(g.nodes, func(o *chaosNode) bool { return o == x })
}
