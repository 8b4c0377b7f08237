package core_test

import (
	"cmp"
	"flag"
	"runtime"
	"testing"
	"time"

	"kvd/cmd/kvprove/simnet"
	"kvd/cmd/kvprove/testform"
	"kvd/replication/internal/sim"
	"kvd/replication/ring"
)

var manyMembers = flag.Int("members", 0, "cluster size in TestManyMembers; 0 means 30, or 100 in the long form")

// TestManyMembers logs the cost per node of a large cluster while it is idle, adds a node, and
// permanently loses its rebalance coordinator.
func TestManyMembers(t *testing.T) {
	testform.Slow(t)
	testform.DisableAssertions(t)
	began, members := time.Now(), cmp.Or(*manyMembers, testform.Size(30, 30, 100))
	s := sim.New(t, 1, func(c *sim.Setup) {
		*c = sim.Setup{Nodes: members, Replicas: 3, Moves: true, Spares: 1,
			Spread: 20 * time.Millisecond, // simultaneous all-to-all gossip tables would exhaust memory
			Faults: simnet.Faults{Delay: 200 * time.Microsecond, Jitter: 300 * time.Microsecond}}
	})
	// phase runs the simulation for a minimum time, and then until the cluster has settled.
	phase := func(name string, minimum time.Duration) {
		t.Helper()
		cpu, bytes, from := time.Now(), s.Sent, s.Net.Now()
		s.Net.Run(from + minimum)
		left := s.Unsettled()
		for ; left != "" && s.Net.Now() < from+5*time.Minute; left = s.Unsettled() {
			s.RunFor(100 * time.Millisecond)
		}
		if left != "" {
			t.Fatalf("%s: %s", name, left)
		}
		took := s.Net.Now() - from
		perNode := func(n float64) float64 { return n / float64(len(s.Nodes)) / took.Seconds() }
		t.Logf("proof: members %d, %s: %v, each node takes %.0f us of a processor and sends %.0f bytes a second",
			members, name, took, perNode(float64(time.Since(cpu).Microseconds())), perNode(float64(s.Sent-bytes)))
	}
	phase("founding", time.Duration(len(s.Nodes))*s.Setup.Spread+5*time.Second)
	phase("at rest", 10*time.Second)
	n := s.ByID["s1"]
	if err := s.Join(n, s.Nodes[7]); err != nil {
		t.Fatal(err)
	}
	phase("one joins", time.Second)
	if len(n.Core.Env.Place.Owned(n.ID)) == 0 {
		t.Error("the new node owns no partitions")
	}
	coordinator := s.ByID[s.Nodes[0].Core.Topology.Rebalancer.Coordinator()]
	coordinator.Lost = true
	coordinator.Crash()
	s.RunFor(30 * time.Second) // until it is marked down
	if err := s.ChangeMembers(n, ring.Change{Do: ring.Remove, Node: coordinator.ID, Dead: true}); err != nil {
		t.Fatal(err)
	}
	phase("the steward is lost", time.Second)
	var m runtime.MemStats
	runtime.GC()
	runtime.ReadMemStats(&m)
	t.Logf("proof: members %d, %d KB of memory each; all took %v", members,
		m.HeapAlloc/uint64(len(s.Nodes))>>10, time.Since(began).Round(time.Second))
}
