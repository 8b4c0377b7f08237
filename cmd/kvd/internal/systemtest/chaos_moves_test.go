package systemtest

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"kvd/cmd/kvd/internal/demo"
	"kvd/cmd/kvprove/testform"
	"kvd/replication/client"
)

// TestClusterReplacesDead permanently kills one of four nodes and replaces it with a single
// command, under load and without restarting other nodes. The cluster must then reject the old
// disk.
func TestClusterReplacesDead(t *testing.T) {
	systemTest(t)
	testform.SkipRace(t, "instrumented nodes rebalance too slowly")
	skipUnlessLong(t, "real processes under faults")
	t.Parallel()
	g := newElasticCluster(t, 4)
	keys, stopClients := g.startClients(g.stats)
	g.await("the members can be changed", func() bool {
		m, err := g.members()
		return err == nil && m.Version > 1 // before that, a change requires all listed nodes
	})
	dead := g.nodes[1]
	g.stats.noteFault("a permanent failure", dead.ID)
	g.kill(1)
	began := time.Now()
	g.nodes = slices.Delete(g.nodes, 1, 2)
	do := g.prepareJoin("--replace", dead.ID)
	if err := do(); err != nil {
		t.Fatal(err)
	}
	g.await("the dead node is replaced", func() bool { return g.isSettled(4) })
	took := time.Since(began)
	stopClients()

	time.Sleep(3 * time.Second) // removed members stay connected for two seconds, to be notified
	g.nodes = append(g.nodes, dead)
	if err := g.tryStart(4); err == nil {
		err = dead.Wait()
		if err == nil {
			t.Error("the replaced node exited with 0, want an error")
		}
	}
	if output := dead.LogTail(3); !strings.Contains(output, dead.ID+" is no longer a member of its cluster") {
		t.Errorf("the replaced node did not log its removal: %s", output)
	}
	g.nodes = g.nodes[:4]
	if !slices.ContainsFunc(g.nodes, func(x *chaosNode) bool {
		return strings.Contains(x.LogTail(100), `rejected a`) && strings.Contains(x.LogTail(100), dead.ID)
	}) {
		t.Errorf("no node logged that it rejected %s", dead.ID)
	}
	g.awaitConvergence(keyNames(keys), time.Minute)
	g.checkKeys(keys)
	t.Logf("replaced after %v; %d objects equal on disk; %s", took.Round(time.Millisecond),
		g.compareDisks(), g.stats)
}

// TestMoveResumes kills the receiver, the sender and the coordinator of a partition move. The move
// must resume by itself and must not copy data that has already arrived.
func TestMoveResumes(t *testing.T) {
	systemTest(t)
	testform.SkipRace(t, "instrumented nodes rebalance too slowly")
	skipUnlessLong(t, "real processes under faults")
	t.Parallel()
	g := newElasticCluster(t, 3)
	const values, valueBytes = 5000, 4000
	pairs := make([]client.Pair, values)
	for i := range pairs {
		pairs[i] = client.Pair{Key: fmt.Appendf(nil, "{one partition}%d", i),
			Value: make([]byte, valueBytes)}
	}
	if err := g.admin.PutAll(t.Context(), pairs, client.WriteOptions{}, nil); err != nil {
		t.Fatal(err)
	}
	g.awaitConvergence([]string{string(pairs[0].Key)}, time.Minute)
	g.degradeNetwork(0, 0, 5*time.Millisecond) // slows the move down enough to interrupt it
	source := g.nodes[2]
	source.leaving = true
	do := g.prepareJoin("--replace", source.ID)
	if err := do(); err != nil {
		t.Fatal(err)
	}
	pulled, before := int64(0), int64(0) // bytes pulled by the current and by earlier processes of the receiver
	g.degradeNetwork(0, 0, 5*time.Millisecond)
	for n, i := range []int{3, 2, 0} {
		minimum := int64(n+1) * values * valueBytes / 4
		g.await("enough bytes have arrived", func() bool {
			pulled = g.pulledBytes(3)
			return before+pulled >= minimum
		})
		t.Logf("killing %s after %d bytes have arrived", g.nodes[i].ID, before+pulled)
		g.kill(i)
		if i == 3 {
			before += pulled
		}
		g.start(i)
	}
	g.degradeNetwork(0, 0, 0)
	g.await("the node is replaced", func() bool { return g.isSettled(3) })
	pulled = before + g.pulledBytes(3)
	g.awaitRemovedExit(source)
	t.Logf("%d bytes were transferred for %d bytes of values", pulled, values*valueBytes)
	if pulled > values*valueBytes*3/2 {
		t.Error("data that had already arrived was copied again")
	}
	if objects := g.compareDisks(); objects < 3*values {
		t.Errorf("%d objects on disk", objects)
	}
}

// pulledBytes returns how many bytes of moved partitions the current process of node i has
// received.
func (g *elasticCluster) pulledBytes(i int) (n int64) {
	g.t.Helper()
	err := demo.AddCounters(g.t.Context(), g.nodes[i].Ready.Admin,
		map[string]*int64{"kvd_pulled_bytes_total": &n})
	if err != nil {
		g.t.Fatal(err)
	}
	return n
}
