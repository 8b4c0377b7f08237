package repair_test

import (
	"bytes"
	"fmt"
	"strings"
	"testing"
	"time"

	"kvd/cmd/kvprove/simnet"
	"kvd/cmd/kvprove/testform"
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
	testform.Slow(t)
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

// A new cluster serves requests immediately, even if one of its nodes stops before it has the first topology.
func TestNewClusterServes(t *testing.T) {
	testform.Slow(t)
	for _, missing := range []int{0, 1} {
		s := sim.DiscoveredCluster(t, 3)
		for _, n := range s.Nodes[missing:] {
			n.Start()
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

// One of five initial members has stopped, so the bootstrap is incomplete. A new disk then counted like a first one.
func TestEmptyDiskAwaitsAnOwnerDuringTheBootstrap(t *testing.T) {
	testform.Slow(t)
	s := sim.DiscoveredCluster(t, 5)
	owners, others := s.Owners("k0")
	wiped, down, stale := owners[0], owners[1], owners[2]
	for _, n := range []*sim.Node{wiped, down, others[0]} {
		n.Start()
	}
	s.RunFor(20 * time.Second)
	if _, err := s.Put(wiped, "k0", "v", ring.Quorum, true); err != nil {
		t.Fatal(err)
	}
	wiped.Crash()
	down.Crash()
	others[0].Crash() // it has a hint
	wiped.Disk = s.NewDisk()
	wiped.Start()
	stale.Start()
	s.RunFor(30 * time.Second)
	if _, missed := readAndScan(s, stale, false); missed > 0 {
		t.Fatal("an acknowledged key is denied")
	}

	down.Start()
	s.RunFor(5 * time.Second)
	if failed, missed := readAndScan(s, wiped, false); failed+missed > 0 || wiped.Core.Env.Known.Version != 1 {
		t.Errorf("%d requests fail, and %d miss the key, in version %d", failed, missed, wiped.Core.Env.Known.Version)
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

// loseDiskBesideDownOwner leaves the only copy of k0 on an owner that is down. Of the other two
// owners, one has missed the write, and one has lost its disk.
func loseDiskBesideDownOwner(t *testing.T, nodes int) (s *sim.Cluster, wiped, down, stale *sim.Node) {
	s = sim.ChangingCluster(t, nodes, 3)
	s.RunFor(5 * time.Second)
	owners, _ := s.Owners("k0")
	wiped, down, stale = owners[0], owners[1], owners[2]
	stale.Crash()
	if _, err := s.Put(wiped, "k0", "v", ring.Quorum, true); err != nil {
		t.Fatal(err)
	}
	wiped.Crash()
	down.Crash()
	wiped.Disk = s.NewDisk()
	wiped.Start()
	s.RunFor(30 * time.Second) // the node takes both peers for down, and knows no later topology
	stale.Start()
	return s, wiped, down, stale
}

// readAndScan returns how many of a read and a scan of k0 fail, and how many miss the key.
func readAndScan(s *sim.Cluster, n *sim.Node, isSloppy bool) (failed, missed int) {
	for _, op := range []wire.Op{{Kind: wire.KindRead, Key: []byte("k0")},
		{Kind: wire.KindPage, Part: ring.PartitionOf([]byte("k0"))}} {
		op.Strict, op.Sloppy = !isSloppy, isSloppy
		if body, err := s.CallRaw(n, &op); err != nil {
			failed++
		} else if !bytes.Contains(body, []byte("\x01v")) {
			missed++
		}
	}
	return failed, missed
}

func TestEmptyDiskAwaitsAnOwnerThatIsDown(t *testing.T) {
	testform.Slow(t)
	for _, nodes := range []int{3, 5} {
		s, wiped, down, stale := loseDiskBesideDownOwner(t, nodes)
		for pause := time.Millisecond; pause < 30*time.Second; pause *= 2 {
			s.RunFor(pause)
			for _, n := range []*sim.Node{wiped, stale} {
				if _, missed := readAndScan(s, n, false); missed > 0 {
					t.Fatalf("%s of %d nodes denies an acknowledged key", n.ID, nodes)
				}
			}
		}
		for _, n := range []*sim.Node{wiped, stale} {
			if failed, _ := readAndScan(s, n, true); failed > 0 {
				t.Errorf("%d sloppy requests fail at %s of %d nodes", failed, n.ID, nodes)
			}
		}

		down.Start()
		s.RunFor(5 * time.Second)
		if failed, missed := readAndScan(s, wiped, false); failed+missed > 0 {
			t.Errorf("with all %d nodes, %d requests fail, and %d miss the key", nodes, failed, missed)
		}
	}
}

// The new disk has the first topology, like a node of a new cluster, until it has caught up with the stale owner.
func TestEmptyDiskAwaitsAnOwnerBeforeItHasTheTopology(t *testing.T) {
	testform.Slow(t)
	s, wiped, _, _ := loseDiskBesideDownOwner(t, 3)
	s.OnSend = func(to *sim.Node, message []byte) {
		if to == wiped && env.Kind(message[0]) == env.MsgTopology {
			message[0] = 0 // the node drops it
		}
	}
	s.RunFor(30 * time.Second)
	if version := wiped.Core.Env.Known.Version; version != 1 {
		t.Fatalf("the node has the topology %d", version)
	}
	if wiped.Core.Repair.CatchUp.ReadsCount(ring.PartitionOf([]byte("k0"))) {
		t.Error("the node no longer waits for the owner that is down")
	}
}

func TestEmptyDiskDoesNotAwaitADeadOwner(t *testing.T) {
	testform.Slow(t)
	s, wiped, down, stale := loseDiskBesideDownOwner(t, 3)
	down.Lost = true
	s.RunFor(30 * time.Second)
	if _, err := s.Recover(stale, ring.Change{Lost: []ring.NodeID{down.ID}, AcceptLoss: true}); err != nil {
		t.Fatal(err)
	}
	s.RunFor(5 * time.Second)
	if failed, _ := readAndScan(s, wiped, false); failed > 0 {
		t.Errorf("%d requests fail", failed)
	}
}

// With one or two replicas, a lost disk has no third owner to wait for.
func TestEmptyDiskServesWithFewReplicas(t *testing.T) {
	for _, replicas := range []int{1, 2} {
		s := sim.ChangingCluster(t, 2, replicas)
		s.RunFor(5 * time.Second)
		owners, _ := s.Owners("k0")
		if _, err := s.Put(owners[0], "k0", "v", ring.Quorum, true); err != nil {
			t.Fatal(err)
		}
		owners[0].Crash()
		owners[0].Disk = s.NewDisk()
		owners[0].Start()
		s.RunFor(20 * time.Second)
		if replicas == 1 { // with two, nothing is lost
			if err := s.AcceptLoss(); err != nil {
				t.Fatal(err)
			}
			s.RunFor(time.Second)
		}
		if failed, missed := readAndScan(s, owners[0], false); failed > 0 || replicas == 2 && missed > 0 {
			t.Errorf("with %d replicas, %d requests fail, and %d miss the key", replicas, failed, missed)
		}
	}
}

// Two nodes of a new cluster stop as soon as it is bootstrapped, before the topology has the disks
// of its members. The one that returns has lost nothing, and must not wait for the other.
func TestRestartAfterTheBootstrapIsNoDiskLoss(t *testing.T) {
	s := sim.New(t, 1, func(c *sim.Setup) {
		*c = sim.Setup{Nodes: 3, Replicas: 3, Length: time.Second, Moves: true,
			Faults: simnet.Faults{Delay: 200 * time.Microsecond}}
	})
	a, b, c := s.Nodes[0], s.Nodes[1], s.Nodes[2]
	for b.Core.Env.Known.Version == 1 {
		s.RunFor(100 * time.Microsecond)
	}
	c.Crash()
	a.Paused = true
	s.RunFor(50 * time.Millisecond)
	b.Crash()
	a.Resume()
	b.Start()
	s.RunFor(30 * time.Second)
	if _, failed := countUnreadable(s, a, 20); failed > 0 {
		t.Errorf("%d of 20 reads fail", failed)
	}
}
