package linear_test

import (
	"errors"
	"fmt"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/replication/internal/sim"
	"kvd/replication/internal/sim/simdisk"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

func TestAtomicKey(t *testing.T) {
	testform.Slow(t)
	for _, nodes := range []int{1, 2, 3, 5} {
		s := sim.AtomicCluster(t, nodes, min(nodes, 3))
		first, err := s.Change(s.Nodes[0], "atomic/k", wire.Change{If: wire.IfAbsent, Value: []byte("5")})
		if err != nil || first.Version == 0 {
			t.Fatalf("%d nodes: %+v, %v", nodes, first, err)
		}
		_, err = s.Change(s.Nodes[nodes-1], "atomic/k", wire.Change{If: wire.IfAbsent, Value: []byte("w")})
		there, ok := errors.AsType[*wire.ConditionError](err)
		if !ok || there.Version != first.Version || string(there.Value) != "5" {
			t.Errorf("%d nodes: %v", nodes, err)
		}
		for i := range 20 {
			o, err := s.Change(s.Nodes[i%nodes], "atomic/k", wire.Change{Do: wire.DoAdd, By: 1})
			if err != nil || o.Version <= first.Version {
				t.Fatalf("%d nodes: %+v, %v", nodes, o, err)
			}
			first = o
		}
		if string(first.Value) != "25" {
			t.Errorf("%d nodes: %s", nodes, first.Value)
		}
		a, err := s.Get(s.Nodes[nodes-1], "atomic/k", 0)
		at, _ := wire.VersionOf(a.Context)
		if err != nil || at != first.Version || string(a.Values[0]) != "25" {
			t.Errorf("%d nodes: %+v, %v", nodes, a, err)
		}
	}
}

// TestAtomicKeys runs the simulator with clients that make conditional changes in a linearizable
// bucket. The history of each key must be linearizable.
func TestAtomicKeys(t *testing.T) {
	testform.SkipRace(t, "each seed has one goroutine, and TestSimulation covers the workers")
	t.Parallel()
	seeds := testform.Size[uint64](2, 2, 10)
	if ring.Partitions < 1024 && !testing.Short() {
		seeds = 300
	}
	sim.RunSeeds(t, "atomic", seeds, 5, sim.DrawAtomic)
}

// Keys are evicted and flushed, and the tombstones of a cache are purged, while messages with the
// deleted values are still in flight.
func TestCacheSimulation(t *testing.T) {
	testform.Slow(t)
	testform.SkipRace(t, "each seed has one goroutine, and TestSimulation covers the workers")
	t.Parallel()
	seeds := testform.Size[uint64](1, 2, 10)
	if ring.Partitions < 1024 && !testing.Short() {
		seeds = 300
	}
	sim.RunSeeds(t, "caches", seeds, 50, sim.DrawCaches)
}

// In the absence of faults, membership changes fail almost no requests: a request in flight when
// the owners change is completed by the previous owners. Only the clients of a node that leaves
// lose their connection.
func TestMembershipChangesFailFewRequests(t *testing.T) {
	testform.Slow(t)
	t.Parallel()
	seeds, all, lost := testform.Size[uint64](1, 1, 3), int64(0), int64(0)
	if ring.Partitions < 1024 {
		seeds = 60
	}
	for seed := range seeds {
		s := sim.Simulate(t, seed+1, func(c *sim.Setup) {
			sim.DrawAtomic(c)
			c.Nodes, c.Replicas, c.Spares, c.WriteLevel = 3+c.Nodes%3, 3, 2, ring.One // no node is lost
			c.Crashes, c.Pauses, c.Cuts, c.OneWay, c.Slow, c.FullDisks = false, false, false, false, false, false
			c.Faults.Loss, c.Faults.Double, c.Cold = 0, 0, false
		})
		if s.Failure != "" {
			t.Errorf("seed %d: %s", seed+1, s.Failure)
		}
		all += s.Counters["atomic requests"]
		lost += s.Counters["atomic requests in doubt"] + s.Counters["atomic requests that failed"]
	}
	if t.Logf("%d of %d requests", lost, all); lost > all/200 {
		t.Errorf("%d of %d requests are in doubt or failed", lost, all)
	}
}

// When the leader of a key crashes, another owner takes over in less than a second.
func TestLeaderFailoverTakesUnderASecond(t *testing.T) {
	s := sim.AtomicCluster(t, 5, 3)
	key := "atomic/k"
	first, err := s.Change(s.Nodes[0], key, wire.Change{Do: wire.DoAdd, By: 1})
	if err != nil {
		t.Fatal(err)
	}
	m, _ := s.Place.ByNumber(first.Node)
	s.ByID[m.ID].Crash()
	began := s.Net.Now()
	for _, n := range s.Nodes {
		if !n.Up {
			continue
		}
		o, err := s.Change(n, key, wire.Change{Do: wire.DoAdd, By: 1})
		if err != nil || o.Version <= first.Version {
			t.Errorf("%s: %+v, %v", n.ID, o, err)
		}
		t.Logf("%s responds after %v", n.ID, s.Net.Now()-began)
	}
	if took := s.Net.Now() - began; took > time.Second {
		t.Errorf("failover took %v", took)
	}
}

// If all nodes are restored from backups, or one node loses its disk, no key is lost and versions
// keep increasing.
func TestAtomicKeysSurviveDiskLossAndRestore(t *testing.T) {
	testform.Slow(t)
	for _, nodes := range []int{1, 3} {
		for _, isLost := range []bool{false, true} {
			if isLost && nodes == 1 {
				continue
			}
			s := sim.AtomicCluster(t, nodes, nodes)
			last := uint64(0)
			for i := range 10 {
				o, err := s.Change(s.Nodes[i%nodes], fmt.Sprint("atomic/", i), wire.Change{Value: []byte("v")})
				if err != nil {
					t.Fatal(err)
				}
				last = max(last, o.Version)
			}
			for i, n := range s.Nodes {
				if isLost && i > 0 {
					continue
				}
				n.Crash()
				if s.Disks++; isLost {
					n.Disk = &simdisk.Disk{}
				}
				n.Disk.Number = s.Disks
			}
			for _, n := range s.Nodes {
				if !n.Up {
					n.Start()
				}
			}
			s.RunFor(10 * time.Second)
			for i := range 10 {
				key := fmt.Sprint("atomic/", i)
				a, err := s.Get(s.Nodes[i%nodes], key, ring.Quorum)
				if err != nil || len(a.Values) != 1 {
					t.Errorf("%d nodes, lost %v: %s has %q, %v", nodes, isLost, key, a.Values, err)
				}
				o, err := s.Change(s.Nodes[0], key, wire.Change{Do: wire.DoDelete})
				if err == nil {
					o, err = s.Change(s.Nodes[0], key, wire.Change{If: wire.IfAbsent, Value: []byte("w")})
				}
				if err != nil || o.Version <= last {
					t.Errorf("%d nodes, lost %v: %s has %+v after version %d, %v", nodes, isLost, key, o, last, err)
				}
			}
		}
	}
}

// A value in a linearizable bucket expires on time, and is purged even if it is never read.
func TestAtomicKeyExpires(t *testing.T) {
	testform.Slow(t)
	s := sim.AtomicCluster(t, 3, 3)
	s.RunFor(30 * time.Second) // the nodes learn each other's clocks
	for _, key := range []string{"atomic/a", "atomic/b"} {
		op := &wire.Op{Kind: wire.KindChange, Key: []byte(key), Make: wire.Change{Value: []byte("7")}, TTL: 5000}
		if _, err := s.CallRaw(s.Nodes[1], op); err != nil {
			t.Fatal(err)
		}
	}
	if o, err := s.Change(s.Nodes[2], "atomic/a", wire.Change{Do: wire.DoAdd, By: 1}); err != nil || o.Expires == 0 {
		t.Errorf("an increment must keep the TTL: %+v, %v", o, err)
	}
	s.RunFor(6 * time.Second)
	if a, err := s.Get(s.Nodes[0], "atomic/a", ring.Quorum); err != nil || len(a.Values) > 0 {
		t.Errorf("the expired key has the values %q, %v", a.Values, err)
	}
	if _, err := s.Change(s.Nodes[0], "atomic/a", wire.Change{If: wire.IfAbsent, Value: []byte("8")}); err != nil {
		t.Error(err)
	}
	s.RunFor(2 * time.Minute)
	part := ring.PartitionOf([]byte("atomic/b"))
	for _, n := range s.Nodes {
		if o := n.Disk.Live.Object(part, []byte("atomic/b")); len(o.Clock) > 0 {
			t.Errorf("%s still has %s", n.ID, sim.DescribeObject(o))
		}
	}
}
