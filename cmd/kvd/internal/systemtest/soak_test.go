package systemtest

import (
	"context"
	"fmt"
	"os"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"kvd/cmd/kvd/internal/cli"
	"kvd/cmd/kvd/internal/kvdtest"
	"kvd/cmd/kvprove/testaddr"
	"kvd/replication/client"
)

// soakFullLength is the shortest run that is judged for growth. Two periods cannot be configured: a
// node removes no expired value for ten minutes after its start, and keeps a tombstone for ten more.
// The data therefore reaches its steady size only in the second quarter of an hour's run.
const soakFullLength = time.Hour

// soakFlags give a node a flush every few seconds, and more data than its block cache holds.
var soakFlags = []string{"--memtable", "512KiB", "--cache", "2MiB"}

// The operating system enforces these limits on each node. Some tables are sized by the memory, and
// large ones would hide a leak.
const soakMemoryBytes, soakDescriptors = 256 << 20, 256

// TestSoak runs a constant load on three nodes. It first replaces a node, and then continues for
// -budget, with a fault in each of 60 intervals. No request may fail, reads and watchers must see
// every acknowledged write, and the resources must level off.
func TestSoak(t *testing.T) {
	if *budget == 0 {
		t.Skip("pass -budget=1h -timeout=0 to run it")
	}
	if deadline, ok := t.Deadline(); ok && time.Until(deadline) < *budget {
		t.Fatal("-timeout is shorter than -budget")
	}
	systemTest(t)
	interval := max(*budget/60, 10*time.Second)
	c := newSoakCluster(t, max(3*interval, time.Minute))
	load := newSoakLoad(c)
	watching, stopWatchers := context.WithCancel(t.Context())
	loading, stopLoad := context.WithCancel(watching)
	var watchers, clients sync.WaitGroup
	defer func() { stopWatchers(); stopLoad(); clients.Wait(); watchers.Wait() }()
	for _, w := range load.watchers {
		watchers.Go(func() { w.run(watching, c) })
	}
	clients.Go(func() { load.run(loading) })
	time.Sleep(interval / 4) // so that there is data to move
	c.replaceLastNode(load.client)
	var visited []cli.ReadyLine
	for _, n := range c.nodes {
		visited = append(visited, n.Ready)
	}
	clients.Go(func() { load.visit(loading, visited) })

	meter, faults, began := newSoakMeter(c), c.drawSoakFaults(interval/4), time.Now()
	for i := 0; i < int(*budget/interval) && !t.Failed(); i++ {
		elapsed := time.Duration(i+1) * interval
		time.Sleep(time.Until(began.Add(elapsed)))
		f := faults[i%len(faults)]
		t.Logf("%v: %s; next: %s of %s", elapsed, meter.sample(load.requests.Load()), f.name,
			c.nodes[f.node].ID)
		end := f.begin(c, f.node)
		time.Sleep(f.length)
		end()
		meter.totals[f.name]++
	}
	stopLoad()
	clients.Wait()

	c.awaitConvergence(nil, 2*time.Minute)
	load.checkBuckets()
	c.retry(func() error { return c.Run(c.nodes[0].Addr, "health") })
	c.retry(func() error {
		if out, err := kvdCommand("backup", "verify", c.Path("backups")).CombinedOutput(); err != nil {
			return fmt.Errorf("kvd backup verify: %w: %s", err, out)
		}
		return nil
	})
	t.Logf("backups:\n%s", kvd(t, "backup", "ls", c.Path("backups")))
	load.report()
	meter.report(*budget >= soakFullLength && !t.Failed())
}

func newSoakCluster(t *testing.T, backupEvery time.Duration) *chaosCluster {
	c := emptyChaosCluster(t, drawSeed(t))
	c.Flags = slices.Concat(soakFlags, []string{"--buckets",
		"lww=lww,linearizable=linearizable,cache=linearizable,atomic=linearizable"})
	c.prepare = func(m *kvdtest.Member) { limitSoakNode(t, m) }
	var members []string
	for _, id := range []string{"n1", "n2", "n3"} {
		members = append(members, id+"="+c.add(id).proxy.Addr())
	}
	for _, n := range c.nodes {
		n.clusterFlags = append(fixedFrontEnds(), "--cluster", strings.Join(members, ","))
	}
	c.bootstrap()
	commands := []string{"health", "bucket cache cache --ttl 5m --size 1MB"}
	for _, bucket := range watchedBuckets {
		commands = append(commands, "bucket feed "+bucket+" --keep 2m")
	}
	for _, command := range commands {
		c.retry(func() error { return c.command(strings.Fields(command)...) })
	}
	c.retry(func() error {
		return c.command("node", "settings", "backup="+c.Path("backups"), "backup-keep=2",
			fmt.Sprint("backup-every=", backupEvery))
	})
	return c
}

// limitSoakNode makes m run in a cgroup of its own, in which the kernel kills it if it exceeds its
// memory. A release needs that, but a developer may run the test without root.
func limitSoakNode(t *testing.T, m *kvdtest.Member) {
	cgroup, err := kvdtest.NewMemoryCgroup(t, soakMemoryBytes)
	limitMemory := fmt.Sprintf("echo $$ >'%s/cgroup.procs'", cgroup)
	switch {
	case err != nil && os.Getenv("CI") != "":
		t.Fatalf("cannot create a memory cgroup; run the test as root: %v", err)
	case err != nil:
		t.Logf("%s: SKIPPED the memory cgroup; using KVD_MEMORY: %v", m.ID, err)
		limitMemory = fmt.Sprint("export KVD_MEMORY=", soakMemoryBytes)
	}
	script := fmt.Sprintf(`%s && ulimit -n %d && exec "$@"`, limitMemory, soakDescriptors)
	m.Launcher = []string{"sh", "-c", script, "sh"}
	t.Cleanup(m.Kill) // before its cgroup is removed
}

// fixedFrontEnds returns the flags for listeners whose addresses stay valid after a restart.
func fixedFrontEnds() []string {
	return []string{"--http", testaddr.Free(), "--redis", testaddr.Free(), "--memcached", testaddr.Free()}
}

// replaceLastNode lets a new node join, and then decommissions the one before it.
func (c *chaosCluster) replaceLastNode(admin *client.ClusterClient) {
	began, size := time.Now(), len(c.nodes)
	g, leaving := &elasticCluster{chaosCluster: c, admin: admin, created: size}, c.nodes[size-1]
	if err := g.prepareJoin(fixedFrontEnds()...)(); err != nil {
		c.t.Fatal(err)
	}
	g.await("the new node has joined", func() bool { return g.isSettled(size + 1) })
	if err := c.command("node", "decommission", leaving.ID, "--yes", "--timeout", "4m"); err != nil {
		c.t.Fatal(err)
	}
	g.awaitRemovedExit(leaving)
	g.await("the old node has left", func() bool { return g.isSettled(size) })
	c.t.Logf("%s was replaced in %v", leaving.ID, time.Since(began).Round(time.Second))
}

type soakFault struct {
	name   string
	begin  func(c *chaosCluster, i int) (end func())
	node   int
	length time.Duration
}

// drawSoakFaults returns the faults of a quarter. Each quarter repeats them, so that quarters are
// comparable. A restart hides leaks, so n1 has none. Those of the other nodes are consecutive, so
// that each node then runs long enough to remove expired values.
func (c *chaosCluster) drawSoakFaults(longest time.Duration) []soakFault {
	kill, pause, isolate := nodeFaults[0], nodeFaults[1], nodeFaults[2]
	restart := func(c *chaosCluster, i int) func() {
		c.stop(i)
		return func() { c.start(i) }
	}
	faults := []soakFault{{kill.name, kill.begin, 1, 0}, {"clean restarts", restart, 1, 0},
		{"clean restarts", restart, 2, 0}, {kill.name, kill.begin, 2, 0}}
	for _, i := range c.r.Perm(11) {
		f := soakFault{pause.name, pause.begin, i % 3, 0}
		if i%2 == 0 {
			f.name, f.begin = isolate.name, isolate.begin
		}
		faults = append(faults, f)
	}
	for i := range faults {
		faults[i].length = time.Duration(c.r.Int64N(int64(longest)))
	}
	return faults
}
