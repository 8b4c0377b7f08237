package core_test

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"kvd/cmd/kvprove/simnet"
	"kvd/cmd/kvprove/testform"
	"kvd/replication/internal/dynamo/repair"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/internal/sim"
	"kvd/replication/ring"
	"kvd/replication/stats"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// runUntil advances simulated time in small steps until a condition holds.
func runUntil(t *testing.T, s *sim.Cluster, what string, holds func() bool) {
	t.Helper()
	for end := s.Net.Now() + 2*time.Minute; !holds(); s.RunFor(20 * time.Millisecond) {
		if s.Net.Now() > end {
			t.Fatalf("timed out waiting for: %s", what)
		}
	}
}

func isReady(n *sim.Node) bool { return n.Core.Health().NotReady == "" }

// fillBothKinds writes ordinary and linearizable keys, and returns their names.
func fillBothKinds(t *testing.T, s *sim.Cluster, n int) (keys []string) {
	t.Helper()
	for i := range n {
		plain, atomic := fmt.Sprint("k", i), fmt.Sprint("atomic/k", i)
		if _, err := s.Put(s.Nodes[0], plain, "v", ring.Quorum, true); err != nil {
			t.Fatal(err)
		}
		if _, err := s.Change(s.Nodes[0], atomic, wire.Change{Value: []byte("v")}); err != nil {
			t.Fatal(err)
		}
		keys = append(keys, plain, atomic)
	}
	return keys
}

// A node with an empty disk must not be ready before it has caught up, or a rolling replacement
// loses all keys and the majority of the voters.
func TestRollingWipeGatedOnReadinessLosesNothing(t *testing.T) {
	testform.Slow(t)
	s := sim.AtomicCluster(t, 3, 3)
	keys := fillBothKinds(t, s, 20)
	for _, n := range s.Nodes {
		s.ReplaceDisk(n)
		if p := n.Core.Health().CatchUp; p.Missing != ring.Partitions || len(p.WaitsFor) != 2 {
			t.Errorf("%s with an empty disk: %d partitions missing, from %v", n.ID, p.Missing, p.WaitsFor)
		}
		runUntil(t, s, "ready", func() bool { return isReady(n) })
		if h := n.Core.Health(); h.CatchUp.Missing > 0 || h.VoteLost || len(h.CatchUp.NoQuorum) > 0 {
			t.Errorf("%s is ready with %d partitions missing, vote lost: %v", n.ID, h.CatchUp.Missing, h.VoteLost)
		}
	}
	for _, key := range keys {
		if a, err := s.Get(s.Nodes[0], key, ring.Quorum); err != nil || len(a.Values) != 1 {
			t.Fatalf("%s: %q, %v", key, a.Values, err)
		}
	}
	if err := s.ChangeMembers(s.Nodes[0], ring.Change{Do: ring.Pause}); err != nil {
		t.Errorf("the voters are lost: %v", err)
	}
}

func TestCatchUpIsMeasuredInKeys(t *testing.T) {
	testform.Slow(t)
	const keys = 300
	s := sim.QuietCluster(t, 3, env.Switches{})
	s.PutAll(t, s.Nodes[0], keys, ring.All)
	n := s.Nodes[2]
	s.ReplaceDisk(n)
	s.Until(t, "its trees are built", func() bool { return len(repair.Inspect(n.Core.Repair).Unbuilt) == 0 })
	s.Until(t, "it has heard what its peers hold",
		func() bool { return len(repair.Inspect(n.Core.Repair).PeerKeys) > 0 })
	if p := n.Core.Health().CatchUp; p.ExpectedKeys <= p.Keys || p.ExpectedKeys > 10*keys {
		t.Errorf("%d of about %d keys", p.Keys, p.ExpectedKeys)
	}
	runUntil(t, s, "it has caught up", func() bool { return n.Core.Health().CatchUp.Missing == 0 })
	if p := n.Core.Health().CatchUp; p.ExpectedKeys != 0 {
		t.Errorf("the node still expects %d keys", p.ExpectedKeys)
	}
}

func TestReadinessDoesNotWaitForNodesThatAreDown(t *testing.T) {
	testform.Slow(t)
	s := sim.ChangingCluster(t, 3, 3)
	a, b, c := s.Nodes[0], s.Nodes[1], s.Nodes[2]
	s.PutAll(t, a, 20, ring.All)
	for _, n := range s.Nodes {
		n.Crash()
	}
	a.Start()
	if !isReady(a) {
		t.Errorf("a node with its data, alone: %s", a.Core.Health().NotReady)
	}
	a.Crash()
	c.Disk = s.NewDisk()
	c.Start()
	runUntil(t, s, "an empty node whose peers are down is ready", func() bool { return isReady(c) })
	if h := c.Core.Health(); h.CatchUp.Missing != ring.Partitions {
		t.Errorf("the node reports %d missing partitions", h.CatchUp.Missing)
	}
	a.Start()
	runUntil(t, s, "it catches up with the peer that is back", func() bool { return !isReady(c) })
	runUntil(t, s, "it is ready without the third node", func() bool { return isReady(c) })
	if h := c.Core.Health(); !slices.Equal(h.CatchUp.WaitsFor, []ring.NodeID{b.ID}) || !h.VoteLost {
		t.Errorf("the node waits for %v; vote lost: %v", h.CatchUp.WaitsFor, h.VoteLost)
	}
	if got := a.Core.Health().PeersCatchingUp; slices.Contains(got, b.ID) {
		t.Errorf("a node that is down is catching up: %v", got)
	}
	b.Start()
	runUntil(t, s, "all is well", func() bool {
		return !slices.ContainsFunc(s.Nodes, func(n *sim.Node) bool {
			h := n.Core.Health()
			return h.NotReady != "" || h.CatchUp.Missing+h.CatchUp.Unverified+len(h.PeersCatchingUp) > 0 ||
				h.VoteLost || h.VotersChanging
		})
	})
}

// The replicas of a cluster that version 1.2 has kept at a low feature level have no Paxos votes, and the first
// linearizable bucket may precede their recovery. If that made them unready, a load balancer would be left without
// any node.
func TestFirstLinearizableBucketKeepsNodesReady(t *testing.T) {
	testform.Slow(t)
	s := sim.New(t, 1, func(c *sim.Setup) {
		*c = sim.Setup{Nodes: 3, Replicas: 3, Moves: true, Length: time.Second,
			Faults: simnet.Faults{Delay: time.Millisecond}}
	})
	const voteFrom = 10 * time.Second
	for _, n := range s.Nodes {
		n.BeforeWork = func(w *replica.Work) time.Duration {
			if w.Part == 1 { // an empty partition has no other work than the recovery of its vote
				return max(voteFrom-s.Net.Now(), 0)
			}
			return 0
		}
	}
	s.RunFor(voteFrom / 2)
	if err := s.SetBucket(s.Nodes[0], version.Linearizable); err != nil {
		t.Fatal(err)
	}

	lackedVotes := map[ring.NodeID]bool{}
	runUntil(t, s, "all nodes have their votes", func() bool {
		missing := 0
		for _, n := range s.Nodes {
			h := n.Core.Health()
			if h.NotReady != "" {
				t.Fatalf("%s, with %d partitions without a vote: %s", n.ID, h.CatchUp.Missing, h.NotReady)
			}
			if h.CatchUp.Missing > 0 {
				lackedVotes[n.ID] = true
			}
			missing += h.CatchUp.Missing
		}
		return missing == 0 && s.Net.Now() > voteFrom
	})
	if len(lackedVotes) != len(s.Nodes) {
		t.Errorf("only these nodes have reported missing votes: %v", lackedVotes)
	}
}

// A node that starts empty from the original member list must also catch up on the partitions that
// it was assigned later.
func TestEmptyNodeCatchesUpOnPartitionsBeyondItsList(t *testing.T) {
	testform.Slow(t)
	s := sim.ChangingCluster(t, 4, 3)
	s.PutAll(t, s.Nodes[0], 50, ring.All)
	if err := s.ChangeMembers(s.Nodes[0], ring.Change{Do: ring.Drain, Node: "n4"}); err != nil {
		t.Fatal(err)
	}
	if _, err := s.Settle(time.Minute); err != nil {
		t.Fatal(err)
	}
	n := s.Nodes[2]
	s.ReplaceDisk(n)
	s.Until(t, "it has the topology", func() bool { return n.Core.Env.Place.Epoch > 1 })
	if p := n.Core.Health().CatchUp; p.Missing != ring.Partitions || len(p.NoQuorum) != p.Missing {
		t.Errorf("%d of %d partitions are missing, %d do not count", p.Missing, p.Partitions, len(p.NoQuorum))
	}
	runUntil(t, s, "ready", func() bool { return isReady(n) })
}

func TestReplacementOfDeadNodeIsReadyWithItsData(t *testing.T) {
	testform.Slow(t)
	s := sim.ChangingCluster(t, 3, 3)
	s.PutAll(t, s.Nodes[0], 20, ring.All)
	s.Nodes[2].Crash()
	s.RunFor(10 * time.Second)
	n := s.AddSpare("n4")
	change := n.Joining()
	change.Do, change.By, change.Node, change.Dead = ring.Replace, n.ID, "n3", true
	if err := s.ChangeMembers(s.Nodes[0], change); err != nil {
		t.Fatal(err)
	}
	n.Joined(s.Nodes[0].Core.Env.Known)
	runUntil(t, s, "ready", func() bool { return isReady(n) })
	if got := len(n.Core.Env.Place.Owned(n.ID)); got != ring.Partitions {
		t.Errorf("the node is ready with %d partitions", got)
	}
}

// A peer with a full disk never has the same tree as a node that has taken later writes.
func TestEmptyNodeCatchesUpFromPeerWithFullDisk(t *testing.T) {
	s := sim.ChangingCluster(t, 3, 3)
	s.PutAll(t, s.Nodes[0], 20, ring.All)
	s.Nodes[1].Disk.Full = true
	s.PutAll(t, s.Nodes[0], 40, ring.Quorum)
	n := s.Nodes[2]
	s.ReplaceDisk(n)
	runUntil(t, s, "it has caught up", func() bool { return n.Core.Health().CatchUp.Missing == 0 })
}

func TestCoordinatorReportsStuckMove(t *testing.T) {
	s := sim.ChangingCluster(t, 4, 3)
	s.Nodes[3].Crash()
	s.RunFor(10 * time.Second)
	if err := s.ChangeMembers(s.Nodes[0], ring.Change{Do: ring.Drain, Node: "n4"}); err != nil {
		t.Fatal(err)
	}
	s.RunFor(time.Second)
	got := s.ByID[s.Nodes[0].Core.Topology.Rebalancer.Coordinator()].Core.Health().StuckMoves
	if len(got) != 1 || got[0].Node != "n4" || got[0].Cause != stats.StuckNodeDown || got[0].Partitions == 0 {
		t.Errorf("stuck moves: %+v", got)
	}
}

func TestLossOfTheOnlyReplicaIsReported(t *testing.T) {
	s := sim.ChangingCluster(t, 3, 1)
	wiped := s.Nodes[1]
	s.ReplaceDisk(wiped)
	s.RunFor(5 * time.Second)
	for _, n := range s.Nodes {
		want := len(n.Core.Env.Place.Owned(wiped.ID))
		if got := n.Core.Health().Losses; got != want {
			t.Errorf("%s reports %d lost partitions, want %d", n.ID, got, want)
		}
	}
}

// The connections of a node that is cut off, and gossip, last several seconds longer.
func TestRingReportsSilentPeersAfterASecond(t *testing.T) {
	s := sim.ChangingCluster(t, 3, 3)
	n := s.Nodes[0]
	s.PutAll(t, n, 3, ring.All)
	silent := func() (count int) {
		for _, m := range n.Core.Ring().Members {
			if m.Silent {
				count++
			}
		}
		return count
	}
	for _, peer := range s.Nodes[1:] {
		s.PauseFor(peer, 3*time.Second)
	}
	s.Send(n, &wire.Op{Kind: wire.KindRead, Key: []byte("k0"), Level: ring.All}, sim.Timeout, func([]byte) {})
	for i, step := range []struct {
		wait time.Duration
		want int
	}{{700 * time.Millisecond, 0}, {1600 * time.Millisecond, 2}, {2 * time.Second, 0}} {
		if s.RunFor(step.wait); silent() != step.want {
			t.Errorf("step %d: %d silent peers, want %d", i, silent(), step.want)
		}
	}
}
