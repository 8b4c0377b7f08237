package repair_test

import (
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/sim"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// slowDown makes all storage work of a simulated cluster take as long as throttled work may.
func slowDown(s *sim.Cluster, by time.Duration) {
	for _, n := range s.Nodes {
		n.Slow = by
	}
}

func TestAntiEntropyRepairsAlthoughScansOutlastItsTimeout(t *testing.T) {
	testform.Slow(t)
	s := sim.QuietCluster(t, 3, env.Switches{Hints: true})
	unreachable, key := s.Nodes[2], []byte("k")
	if _, err := s.Put(s.Nodes[0], "k", "v", ring.All, false); err != nil {
		t.Fatal(err)
	}
	unreachable.Crash()
	s.RunFor(20 * time.Second)
	if _, err := s.Call(s.Nodes[0], &wire.Op{Kind: wire.KindWrite, Key: key, Tombstone: true}); err != nil {
		t.Fatal(err)
	}
	unreachable.Start()
	slowDown(s, 25*time.Second)
	s.RunFor(10 * time.Minute)
	if o := unreachable.Disk.Live.Object(ring.PartitionOf(key), key); !o.Deleted() {
		t.Errorf("the node still has %s", sim.DescribeObject(o))
	}
}

func TestReadingThePageDoesNotUseUpTheTimeOfTombstoneCollection(t *testing.T) {
	testform.Slow(t)
	s := sim.QuietCluster(t, 3, env.Switches{})
	if _, err := s.Put(s.Nodes[0], "k", "v", ring.All, false); err != nil {
		t.Fatal(err)
	}
	op := &wire.Op{Kind: wire.KindWrite, Key: []byte("k"), Tombstone: true, Level: ring.All}
	if _, err := s.Call(s.Nodes[0], op); err != nil {
		t.Fatal(err)
	}
	slowDown(s, 2*time.Second) // the read, the check and its sync take 6 s together
	s.RunFor(10 * time.Minute)
	collected := uint64(0)
	for _, n := range s.Nodes {
		collected += n.Core.Counts.Collected
	}
	if collected == 0 {
		t.Error("the tombstone was not purged")
	}
}
