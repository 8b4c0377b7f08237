package replication

import (
	"cmp"
	"flag"
	"runtime"
	"testing"
	"time"

	"kvd/replication/ring"
	"kvd/replication/simnet"
)

var manyMembers = flag.Int("members", 0, "nodes of TestManyMembers; 0 is 30, or 100 in the long form")

// TestManyMembers has a large cluster rest, take a node in, lose the steward for good, and says
// what that costs each node.
func TestManyMembers(t *testing.T) {
	oneGoroutine(t)
	began, members := time.Now(), cmp.Or(*manyMembers, byForm(30, 30, 100))
	s := newSimulation(1, func(c *simSetup) {
		*c = simSetup{nodes: members, replicas: 3, founds: true, moves: true, spares: 1,
			spread: 20 * time.Millisecond, // each asks all: tables of all to all at once fill any memory
			faults: simnet.Faults{Delay: 200 * time.Microsecond, Jitter: 300 * time.Microsecond}}
	})
	// phase lets time pass until all has settled, and for a while at least.
	phase := func(name string, least time.Duration) {
		t.Helper()
		cpu, bytes, from := time.Now(), s.sent, s.net.Now()
		s.net.Run(from + least)
		left := s.unsettled()
		for ; left != "" && s.net.Now() < from+5*time.Minute; left = s.unsettled() {
			s.net.Run(s.net.Now() + 100*time.Millisecond)
		}
		if left != "" {
			t.Fatalf("%s: %s", name, left)
		}
		took := s.net.Now() - from
		perNode := func(n float64) float64 { return n / float64(len(s.nodes)) / took.Seconds() }
		t.Logf("proof: members %d, %s: %v, each node takes %.0f us of a processor and sends %.0f bytes a second",
			members, name, took, perNode(float64(time.Since(cpu).Microseconds())), perNode(float64(s.sent-bytes)))
	}
	phase("founding", time.Duration(len(s.nodes))*s.setup.spread+5*time.Second)
	phase("at rest", 10*time.Second)
	n := s.byID["s1"]
	if err := s.join(n, s.nodes[7]); err != nil {
		t.Fatal(err)
	}
	phase("one joins", time.Second)
	if len(n.core.env.Place.Owned(n.id)) == 0 {
		t.Error("it has no share")
	}
	steward := s.byID[s.nodes[0].core.topology.Rebalancer.Coordinator()]
	steward.lost = true
	steward.crash()
	s.net.Run(s.net.Now() + 30*time.Second) // it is known to be down
	if err := s.changeMembers(n, ring.Change{Do: ring.Remove, Node: steward.id, Dead: true}); err != nil {
		t.Fatal(err)
	}
	phase("the steward is lost", time.Second)
	var m runtime.MemStats
	runtime.GC()
	runtime.ReadMemStats(&m)
	t.Logf("proof: members %d, %d KB of memory each; all took %v", members,
		m.HeapAlloc/uint64(len(s.nodes))>>10, time.Since(began).Round(time.Second))
}
