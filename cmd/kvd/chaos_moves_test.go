package main

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"kvd/cmd/kvd/internal/demo"
	"kvd/replication/client"
)

// TestClusterReplacesDead kills one of four nodes for good. One command gives its place to another
// one, while clients go on and nobody else is restarted. Its disk does not come back.
func TestClusterReplacesDead(t *testing.T) {
	if raceDetector {
		t.Skip("real processes, for which the detector leaves no time")
	}
	skipUnlessLong(t, "real processes under faults")
	t.Parallel()
	g := newGrowth(t, 4)
	keys, rest := g.work(g.stats)
	g.await("the members can be changed", func() bool {
		m, err := g.members()
		return err == nil && m.Turn > 1 // before, that takes all nodes of the list
	})
	dead := g.nodes[1]
	g.stats.befall("a death", dead.id)
	g.kill(1)
	began := time.Now()
	g.nodes = slices.Delete(g.nodes, 1, 2)
	do := g.joining("--replace", dead.id)
	if err := do(); err != nil {
		t.Fatal(err)
	}
	g.await("the dead node is replaced", func() bool { return g.isSettled(4) })
	took := time.Since(began)
	rest()

	time.Sleep(3 * time.Second) // members that are gone keep their connections for two, to be told
	g.nodes = append(g.nodes, dead)
	if err := g.tryStart(4); err == nil {
		err = dead.running.cmd.Wait()
		if err == nil {
			t.Error("a node that was replaced ends as if all was well")
		}
	}
	dead.running = nil
	if said := g.said(dead, 3); !strings.Contains(said, dead.id+" is no longer a member of its cluster") {
		t.Errorf("the node that was replaced says: %s", said)
	}
	g.nodes = g.nodes[:4]
	if !slices.ContainsFunc(g.nodes, func(x *chaosNode) bool {
		return strings.Contains(g.said(x, 100), `rejected a`) && strings.Contains(g.said(x, 100), dead.id)
	}) {
		t.Errorf("no node says that it has refused %s", dead.id)
	}
	g.settled(names(keys), time.Minute)
	g.checkKeys(keys)
	t.Logf("replaced after %v; %d objects equal on disk; %s", took.Round(time.Millisecond),
		g.compareDisks(), g.stats)
}

// TestMoveResumes kills the node that a partition moves to, the one that it comes from, and the one
// that takes the steps. The move goes on by itself, and what has come does not come again.
func TestMoveResumes(t *testing.T) {
	if raceDetector {
		t.Skip("real processes, for which the detector leaves no time")
	}
	skipUnlessLong(t, "real processes under faults")
	t.Parallel()
	g := newGrowth(t, 3)
	const values, valueBytes = 5000, 4000
	pairs := make([]client.Pair, values)
	for i := range pairs {
		pairs[i] = client.Pair{Key: fmt.Appendf(nil, "{one partition}%d", i),
			Value: make([]byte, valueBytes)}
	}
	if err := g.asker.PutAll(t.Context(), pairs, client.WriteOptions{}, nil); err != nil {
		t.Fatal(err)
	}
	g.settled([]string{string(pairs[0].Key)}, time.Minute)
	g.lossy(0, 0, 5*time.Millisecond) // or it would be over before anybody can be killed
	source := g.nodes[2]
	source.leaves = true
	do := g.joining("--replace", source.id)
	if err := do(); err != nil {
		t.Fatal(err)
	}
	came, before := int64(0), int64(0) // bytes, in this life of the newcomer and earlier ones
	g.lossy(0, 0, 5*time.Millisecond)
	for n, i := range []int{3, 2, 0} {
		least := int64(n+1) * values * valueBytes / 4
		g.await("bytes have come", func() bool {
			came = g.pulled(3)
			return before+came >= least
		})
		t.Logf("%s is killed when %d bytes have come", g.nodes[i].id, before+came)
		g.kill(i)
		if i == 3 {
			before += came
		}
		g.start(i)
	}
	g.lossy(0, 0, 0)
	g.await("the node is replaced", func() bool { return g.isSettled(3) })
	came = before + g.pulled(3)
	g.farewell(source)
	t.Logf("%d bytes came, %d were missing", came, values*valueBytes)
	if came > values*valueBytes*3/2 {
		t.Error("what had come was copied again")
	}
	if objects := g.compareDisks(); objects < 3*values {
		t.Errorf("%d objects on disk", objects)
	}
}

// pulled is how many bytes a node has taken in of partitions that moved to it.
func (g *growth) pulled(i int) (n int64) {
	g.t.Helper()
	err := demo.AddCounters(g.t.Context(), g.nodes[i].running.ready.Admin,
		map[string]*int64{"kvd_pulled_bytes_total": &n})
	if err != nil {
		g.t.Fatal(err)
	}
	return n
}
