package systemtest

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/replication/client"
	"kvd/replication/ring"
)

// TestClusterChaos subjects a minority of the nodes at a time to kills, pauses, network partitions,
// packet loss and a lost disk, while eight clients read and write at QUORUM. No acknowledged write
// may be lost, and all replicas must be identical within a minute after the faults end.
func TestClusterChaos(t *testing.T) {
	systemTest(t)
	if testing.Short() {
		t.Skip("real processes")
	}
	t.Parallel()
	sizes := []int{3, 5}
	if (testform.Race || !testform.IsLong()) && *budget == 0 {
		sizes = sizes[:1]
	}
	for _, n := range sizes {
		t.Run(fmt.Sprint(n), func(t *testing.T) { testChaos(t, n) })
	}
}

func testChaos(t *testing.T, n int) {
	c := newChaosCluster(t, drawSeed(t), n)
	stats := newChaosStats()
	keys, stopClients := c.startClients(stats)
	events := c.injectFaults(max(8*time.Second, *budget/2), keyNames(keys), stats)
	time.Sleep(500 * time.Millisecond)
	stopClients()
	took := c.awaitConvergence(keyNames(keys), time.Minute)
	c.checkKeys(keys)
	objects := c.compareDisks()
	t.Logf("%d nodes: %s\nconverged in %v; %d objects equal on disk", n, stats,
		took.Round(time.Millisecond), objects)
	for what, times := range events {
		count(t, "cluster "+what, times)
	}
	count(t, "cluster writes acknowledged", stats.acked.Load())
	count(t, "cluster requests", stats.requests())
}

// startClients starts the writers. They run until stopClients is called.
func (c *chaosCluster) startClients(stats *chaosStats) (all []*chaosKey, stopClients func()) {
	ctx, stop := context.WithCancel(c.t.Context())
	var wg sync.WaitGroup
	follower := c.client(0)
	clients := []*client.ClusterClient{follower}
	wg.Go(func() { stats.trackRing(ctx, follower) })
	for i := range chaosShared {
		all = append(all, newChaosKey(fmt.Sprintf("shared/key%d", i), true, i%4 == 0))
	}
	for i := range chaosWriters {
		w := &chaosWriter{t: c.t, number: i, r: rand.New(rand.NewPCG(uint64(i), c.r.Uint64())),
			client: c.client(i % len(c.nodes)), stats: stats, keys: slices.Clone(all[:chaosShared])}
		clients = append(clients, w.client)
		for j := range chaosKeys {
			k := newChaosKey(fmt.Sprintf("writer%d/key%d", i, j), false, j%4 == 0)
			w.keys = append(w.keys, k)
			all = append(all, k)
		}
		wg.Go(func() { w.run(ctx) })
	}
	return all, func() {
		stop()
		wg.Wait()
		for _, k := range clients {
			_ = k.Close() // the nodes may have exited
		}
	}
}

func keyNames(keys []*chaosKey) (names []string) {
	for _, k := range keys {
		names = append(names, k.name)
	}
	return names
}

// checkKeys reads every key from all of its owners.
func (c *chaosCluster) checkKeys(keys []*chaosKey) {
	reader := c.client(0)
	defer reader.Close()
	for _, k := range keys {
		v, err := reader.Get(context.Background(), []byte(k.name),
			client.ReadOptions{Level: ring.All})
		if err == nil {
			err = k.check(v.All)
		}
		if err != nil {
			c.t.Error(err)
		}
	}
}

// nodeFaults lists the faults that can hit a node. begin injects one and returns a function that
// ends it.
var nodeFaults = []struct {
	name  string
	begin func(c *chaosCluster, i int) (end func())
}{
	{"kills", func(c *chaosCluster, i int) func() {
		c.kill(i)
		return func() { c.start(i) }
	}},
	{"stopped processes", func(c *chaosCluster, i int) func() {
		c.pause(i, true)
		return func() { c.pause(i, false) }
	}},
	{"partitions", func(c *chaosCluster, i int) func() {
		c.isolate(i, true)
		return func() { c.isolate(i, false) }
	}},
	{"one-way cuts", func(c *chaosCluster, i int) func() {
		to := (i + 1 + c.r.IntN(len(c.nodes)-1)) % len(c.nodes)
		c.cut(i, to, true)
		return func() { c.cut(i, to, false) }
	}},
}

// injectFaults applies faults to a minority of the nodes at a time for the given duration, and
// returns their counts by name. No fault is active when it returns.
func (c *chaosCluster) injectFaults(length time.Duration, names []string,
	stats *chaosStats) map[string]int64 {
	events := map[string]int64{}
	began := time.Now()
	wiped := false
	for time.Since(began) < length {
		time.Sleep(time.Duration(200+c.r.IntN(800)) * time.Millisecond)
		if !wiped && time.Since(began) > length/3 {
			wiped = true
			events["lost disks"]++
			c.loseDisk(c.r.IntN(len(c.nodes)), names, stats)
			continue
		}
		if c.r.IntN(4) == 0 {
			events["lossy times"]++
			c.degradeNetwork(1+c.r.IntN(10), c.r.IntN(5), time.Duration(1+c.r.IntN(20))*time.Millisecond)
		}
		same := c.r.IntN(3) > 0
		kind := c.r.IntN(len(nodeFaults))
		victims := c.r.Perm(len(c.nodes))[:1+c.r.IntN((len(c.nodes)-1)/2)]
		var what, ids []string
		var ends []func()
		for _, i := range victims {
			if !same {
				kind = c.r.IntN(len(nodeFaults))
			}
			events[nodeFaults[kind].name]++
			ends = append(ends, nodeFaults[kind].begin(c, i))
			what, ids = append(what, nodeFaults[kind].name), append(ids, c.nodes[i].ID)
		}
		stats.noteFault(strings.Join(what, " and "), ids...)
		time.Sleep(c.faultDuration())
		for _, end := range ends {
			end()
		}
		c.degradeNetwork(0, 0, 0)
		stats.noteFault("the end of " + strings.Join(what, " and "))
	}
	return events
}

// faultDuration picks the length of a fault. With -budget it may exceed the ten or more seconds
// after which a node is marked down.
func (c *chaosCluster) faultDuration() time.Duration {
	limit := 3000
	if *budget > 0 {
		limit = 15000
	}
	return time.Duration(500+c.r.IntN(limit)) * time.Millisecond
}

// loseDisk kills node i and restarts it without its data. It first pauses the clients and waits for
// the replicas to converge, so that no write exists only on the lost disk.
func (c *chaosCluster) loseDisk(i int, names []string, stats *chaosStats) {
	settle := func() {
		stats.pause.Lock()
		defer stats.pause.Unlock()
		c.awaitConvergence(names, time.Minute)
	}
	settle()
	c.wipe(i)
	stats.noteFault("lost disk", c.nodes[i].ID)
	time.Sleep(c.faultDuration())
	c.start(i)
	time.Sleep(c.faultDuration())
	settle()
	stats.noteFault("the end of lost disk")
}
