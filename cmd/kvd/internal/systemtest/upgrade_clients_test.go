package systemtest

import (
	"bytes"
	"context"
	"fmt"
	"path/filepath"
	"slices"
	"sync"
	"time"

	"kvd/replication/client"
	"kvd/replication/ring"
)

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
