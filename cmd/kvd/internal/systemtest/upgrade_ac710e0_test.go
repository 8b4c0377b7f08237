package systemtest

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"kvd/bench"
	"kvd/cmd/kvd/internal/demo"
	"kvd/cmd/kvprove/testform"
	"kvd/replication/client"
	"kvd/replication/ring"
)

// TestUpgradeFromAC710E0 upgrades a cluster of that release one node at a time, while clients of
// both versions write. A new and an old node join the mixed cluster, and after a join of the fully
// upgraded cluster a node returns to the old version. No acknowledged write may be lost, no strict
// read may be stale, and each increment must count exactly once. The test is not parallel, because
// its nodes and their clients take all processors.
func TestUpgradeFromAC710E0(t *testing.T) {
	systemTest(t)
	testform.SkipRace(t, "the released binary is not instrumented")
	skipUnlessLong(t, "builds kvd again")
	binaries := releasedBinaries(t, "ac710e0", "kvd", "kvbench")
	old, oldBench := binaries[0], binaries[1]
	g := newElasticClusterOf(t, old, 3)
	g.await("the bucket is linearizable", func() bool { return g.makeAtomic() == nil })
	g.preload()
	checkNewClients := g.startNewClients()
	stopOldWriter := g.startKvbench(oldBench, "fillseq", "--keys", "10M")
	stopOldCounter := g.startKvbench(oldBench, "counter", "--keys", "1")

	restart := func(i int, binary string) {
		g.restartAs(i, binary)
		g.await("the cluster is healthy", func() bool { return g.command("health") == nil })
		time.Sleep(time.Second)
	}
	join := func(binary string) {
		start := g.prepareJoin()
		g.nodes[len(g.nodes)-1].Binary = binary
		if err := start(); err != nil {
			t.Fatal(err)
		}
		g.await("the node has its share", func() bool { return g.isSettled(len(g.nodes)) })
		t.Logf("%d nodes after %d requests", len(g.nodes), g.stats.requests())
	}
	time.Sleep(time.Second)
	restart(0, "kvd")
	join("kvd") // streams from both versions
	restart(1, "kvd")
	restart(2, "kvd")
	join(old) // streams from new nodes, which have been using new messages among themselves
	restart(4, "kvd")
	join("kvd")
	restart(0, old)
	restart(0, "kvd")

	written, counted := stopOldWriter(), stopOldCounter()
	checkNewClients()
	checkCounter(t, g.admin, "atomic/bench/0000000000000000+", int64(counted.Ops()),
		int64(counted.Ops()+counted.Errors()))
	g.checkFill(written)
	if !slices.Equal(g.export(old), g.export("kvd")) {
		t.Error("the exports of the old and the new client differ")
	}
	t.Logf("%s; old clients: %d writes and %d increments acknowledged, %d failed; %d objects equal on disk",
		g.stats, written.Ops(), counted.Ops(), written.Errors()+counted.Errors(), g.compareDisks())
}

// startNewClients starts clients of every kind. The returned function stops them, waits for the
// replicas to converge, and checks the outcome.
func (g *elasticCluster) startNewClients() (stopAndCheck func()) {
	ctx, stop := context.WithCancel(g.t.Context())
	var wg sync.WaitGroup
	keys, stopWriters := g.startClients(g.stats)
	registers := g.startRegisterClients(ctx, &wg, g.stats)
	counter := &chaosCounter{name: "atomic/counter", sums: map[int64]bool{}}
	caller := g.client(0)
	stopAll := sync.OnceFunc(func() { stop(); wg.Wait(); stopWriters(); _ = caller.Close() })
	g.t.Cleanup(stopAll)
	for range 4 {
		wg.Go(func() {
			for ; ctx.Err() == nil; time.Sleep(10 * time.Millisecond) {
				counter.add(g.t, caller, g.stats)
			}
		})
	}
	var bulk [][]byte
	wg.Go(func() {
		for round := 0; ctx.Err() == nil; round++ {
			bulk = append(bulk, g.putAndGetAll(caller, round)...)
			time.Sleep(500 * time.Millisecond)
		}
	})
	return func() {
		stopAll()
		g.awaitConvergence(keyNames(keys), time.Minute)
		g.checkKeys(keys)
		for _, r := range registers {
			r.check(g.t)
		}
		counter.check(g.t, g.admin)
		if err := g.checkAll(g.admin, bulk, client.ReadOptions{Level: ring.All}); err != nil || len(bulk) == 0 {
			g.t.Errorf("reading the %d keys of PutAll: %v", len(bulk), err)
		}
	}
}

// putAndGetAll writes new keys, each with itself as the value, reads them, and returns those that
// were acknowledged. Several keys share a partition, so that the client can group them.
func (g *elasticCluster) putAndGetAll(c *client.ClusterClient, round int) (acked [][]byte) {
	pairs := make([]client.Pair, 60)
	for i := range pairs {
		key := fmt.Appendf(nil, "bulk{%d/%d}%d", round, i/3, i)
		pairs[i] = client.Pair{Key: key, Value: key}
	}
	var mu sync.Mutex
	// Either call may fail while a node restarts.
	_ = c.PutAll(context.Background(), pairs, client.WriteOptions{Strict: true}, func(i int) {
		mu.Lock()
		defer mu.Unlock()
		acked = append(acked, pairs[i].Key)
	})
	_ = g.checkAll(c, acked, client.ReadOptions{Strict: true})
	return acked
}

// checkAll fails the test unless each key has itself as its value. It returns the error of GetAll.
func (g *elasticCluster) checkAll(c *client.ClusterClient, keys [][]byte, o client.ReadOptions) error {
	values, err := c.GetAll(context.Background(), keys, o)
	if err != nil {
		return err
	}
	for i, v := range values {
		if len(v.All) != 1 || !bytes.Equal(v.All[0], keys[i]) {
			g.t.Errorf("%s was acknowledged, but has the values %q", keys[i], v.All)
		}
	}
	return nil
}

// startKvbench runs a workload at a low rate until the returned function interrupts it.
func (g *elasticCluster) startKvbench(binary string, args ...string) (stop func() *bench.Result) {
	var stdout, stderr bytes.Buffer
	cmd := exec.CommandContext(g.t.Context(), binary, append(args, "--rate", "100", "--duration", "1h",
		"--json", "-", "--tls", g.TLS(), "--target", "cluster://"+g.nodes[0].proxy.Addr())...)
	cmd.Env, cmd.Stdout, cmd.Stderr = demo.WithoutSettings(os.Environ()), &stdout, &stderr
	if err := cmd.Start(); err != nil {
		g.t.Fatal(err)
	}
	return func() *bench.Result {
		g.t.Helper()
		_ = cmd.Process.Signal(os.Interrupt)
		_ = cmd.Wait() // an interrupted kvbench prints its results and exits with 1
		var report bench.Report
		err := json.Unmarshal(stdout.Bytes(), &report)
		if err != nil || len(report.Results) != 1 || strings.Contains(stderr.String(), "gave up after") {
			g.t.Fatalf("kvbench %s: %v: %s", args[0], err, &stderr)
		}
		r := report.Results[0]
		if r.Ops() == 0 || r.Errors() > r.Ops()/10 {
			g.t.Errorf("kvbench %s: %d requests succeeded and %d failed: %s", args[0], r.Ops(), r.Errors(),
				r.FirstError)
		}
		return r
	}
}

// checkFill checks that the cluster has the values that the workload fillseq wrote.
func (g *elasticCluster) checkFill(fill *bench.Result) {
	g.t.Helper()
	space, err := bench.NewKeyspace(fill.Keys, fill.KeyBytes, fill.Seed)
	if err != nil {
		g.t.Fatal(err)
	}
	found := uint64(0)
	err = g.admin.Scan(g.t.Context(), []byte("0"), []byte("1"), 0, client.ReadOptions{},
		func(key []byte, values [][]byte) error {
			number, _ := space.Parse(key)
			_, err := bench.CheckValue(number, values[0])
			found++
			return err
		})
	if err != nil || found < fill.Ops() {
		g.t.Errorf("found %d of %d values that the old client wrote: %v", found, fill.Ops(), err)
	}
}

// export returns the sorted lines that a kvd binary exports for the keys of putAndGetAll.
func (g *elasticCluster) export(binary string) []string {
	g.t.Helper()
	file := filepath.Join(g.t.TempDir(), "export.jsonl")
	cmd := g.Command(g.t.Context(), binary, g.nodes[0].proxy.Addr(), "export", "--jsonl", file, "--prefix", "bulk")
	if out, err := cmd.CombinedOutput(); err != nil {
		g.t.Fatalf("%v: %v: %s", cmd, err, out)
	}
	return slices.Sorted(slices.Values(lines(g.t, file)))
}
