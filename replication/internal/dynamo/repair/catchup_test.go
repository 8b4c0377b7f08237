package repair_test

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"kvd/cmd/kvprove/simnet"
	"kvd/replication/internal/dynamo/repair"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/sim"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// countUnreadable reads keys at a strict QUORUM, and returns how many are not found and how many
// reads fail.
func countUnreadable(s *sim.Cluster, n *sim.Node, keys int) (missed, failed int) {
	for i := range keys {
		a, err := s.Call(n, &wire.Op{Kind: wire.KindRead, Key: fmt.Append(nil, "k", i), Strict: true})
		switch {
		case err != nil:
			failed++
		case len(a.Values) == 0:
			missed++
		}
	}
	return missed, failed
}

// A lost disk held writes that another owner had missed. While the new disk is empty, it must not
// count toward strict quorums, or QUORUM reads would miss writes acknowledged at QUORUM.
func TestEmptyDiskDoesNotCountInStrictQuorum(t *testing.T) {
	const keys = 50
	s := sim.QuietCluster(t, 3, env.Switches{})
	a, b, c := s.Nodes[0], s.Nodes[1], s.Nodes[2]
	c.Crash()
	s.RunFor(20 * time.Second)
	for i := range keys {
		if _, err := s.Put(a, fmt.Sprint("k", i), "v", ring.Quorum, true); err != nil {
			t.Fatal(err)
		}
	}
	a.Crash()
	a.Disk = s.NewDisk()
	c.Start()
	a.Start()
	s.RunFor(30 * time.Millisecond)
	for _, n := range s.Nodes {
		if missed, failed := countUnreadable(s, n, keys); missed > 0 || failed > 0 {
			t.Errorf("at %s: %d of %d are not found, %d not read", n.ID, missed, keys, failed)
		}
	}
	page, err := s.CallRaw(a, &wire.Op{Kind: wire.KindPage, Part: ring.PartitionOf([]byte("k0")), Strict: true})
	if err != nil || !strings.Contains(string(page), "k0") {
		t.Errorf("a page: %q, %v", page, err)
	}
	s.Net.Cut(a.Name, c.Name) // keeps a from catching up with both peers
	a.Crash()
	a.Start()
	s.RunFor(time.Second)
	if a.Core.Repair.CatchUp.ReadsCount(ring.PartitionOf([]byte("k0"))) {
		t.Error("the node counts toward quorums after a restart")
	}
	s.HealNetwork()
	s.RunFor(time.Minute)
	if len(repair.Inspect(a.Core.Repair).Awaited) > 0 || a.Replica.IsCatchingUp() {
		t.Errorf("the node never catches up on %d partitions", len(repair.Inspect(a.Core.Repair).Awaited))
	}
	b.Crash()
	s.RunFor(20 * time.Second)
	if missed, failed := countUnreadable(s, a, keys); missed > 0 || failed > 0 {
		t.Errorf("after catching up, %d of %d keys are not found, %d not read", missed, keys, failed)
	}
	a.Crash()
	a.Start()
	if a.Core.Env.Config.Behind {
		t.Error("the node has not stored that it has caught up")
	}
}

// A new cluster serves requests immediately, even if one of its nodes never starts.
func TestNewClusterServes(t *testing.T) {
	for _, missing := range []int{0, 1} {
		s := sim.New(t, 1, func(c *sim.Setup) {
			*c = sim.Setup{Nodes: 3, Replicas: 3, Length: time.Second,
				Faults: simnet.Faults{Delay: 200 * time.Microsecond}}
		})
		for _, n := range s.Nodes[:missing] {
			n.Crash()
			n.Disk = s.NewDisk()
		}
		s.Net.Run(time.Second + time.Duration(missing)*15*time.Second)
		for i, n := range s.Nodes[missing:] {
			if _, failed := countUnreadable(s, n, 20); failed > 0 {
				t.Errorf("without %d nodes: %d of 20 reads fail", missing, failed)
			}
			if _, err := s.Put(n, fmt.Sprint("k", i), "v", ring.Quorum, true); err != nil {
				t.Error(err)
			}
		}
		for _, n := range s.Nodes[:missing] {
			n.Start()
		}
		s.RunFor(time.Minute)
		for _, n := range s.Nodes {
			if len(repair.Inspect(n.Core.Repair).Awaited) > 0 {
				t.Errorf("%s is behind in %d partitions", n.ID, len(repair.Inspect(n.Core.Repair).Awaited))
			}
		}
	}
}

// A node that starts empty from an outdated member list can be in sync with an owner that later
// replaces an awaited one. It waited for that owner forever, and its reads never counted.
func TestOwnerThatIsInSyncCanBeAwaitedAgain(t *testing.T) {
	s := sim.QuietCluster(t, 3, env.Switches{})
	s.RunFor(time.Minute)
	catchUp, peer := &s.Nodes[0].Core.Repair.CatchUp, s.Nodes[1].ID
	if len(catchUp.Unreceived(5)) > 0 {
		t.Fatal("the nodes are not in sync")
	}
	repair.Inspect(s.Nodes[0].Core.Repair).Awaited[5] = []ring.NodeID{peer}
	s.RunFor(time.Minute)
	if !catchUp.ReadsCount(5) {
		t.Fatal("equal trees do not end the wait")
	}
}
