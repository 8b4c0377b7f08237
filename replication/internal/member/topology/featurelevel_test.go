package topology_test

import (
	"errors"
	"fmt"
	"testing"
	"time"

	"kvd/cmd/kvprove/simnet"
	"kvd/cmd/kvprove/testform"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/internal/member/topology"
	"kvd/replication/internal/register"
	"kvd/replication/internal/sim"
	"kvd/replication/internal/sim/fixture"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// stoppedCluster returns a cluster whose nodes have yet to start, from the bootstrap value that
// real nodes derive.
func stoppedCluster(t *testing.T, seed uint64, nodes int) *sim.Cluster {
	s := sim.New(t, seed, func(c *sim.Setup) {
		*c = sim.Setup{Nodes: nodes, Replicas: min(nodes, 3), Length: time.Second, Moves: true,
			CAS: true, Faults: simnet.Faults{Delay: time.Millisecond, Jitter: 5 * time.Millisecond}}
	})
	s.Known = topology.BootstrapValue(ring.Bootstrap(s.Place, sim.ClusterID, "atomic=linearizable"))
	for _, n := range s.Nodes {
		n.Crash()
		n.Disk = s.NewDisk()
	}
	return s
}

// heldCluster returns a cluster whose members all hold the feature level.
func heldCluster(t *testing.T, nodes int) *sim.Cluster {
	s := stoppedCluster(t, 1, nodes)
	for _, n := range s.Nodes {
		n.HoldsLevel = true
		n.Start()
	}
	wantLevel(t, s, ring.BaseLevel)
	return s
}

func restart(n *sim.Node, holdsLevel bool) {
	n.Crash()
	n.HoldsLevel = holdsLevel
	n.Start()
	n.Cluster.RunFor(time.Second)
}

// wantLevel lets the cluster settle, and checks the feature level of every node that is up.
func wantLevel(t *testing.T, s *sim.Cluster, want uint64) {
	t.Helper()
	s.RunFor(5 * time.Second)
	for _, n := range s.Nodes {
		if n.Up && n.Core.Env.Level() != want {
			t.Fatalf("%s is at feature level %d, want %d", n.ID, n.Core.Env.Level(), want)
		}
	}
}

// reportAsOld gives the other nodes the report that old would send if it ran version 1.2.
func reportAsOld(old *sim.Node, isHeld bool) {
	for _, n := range old.Cluster.Nodes {
		if n != old && n.Up {
			n.Do(func(c *sim.Core) {
				c.Topology.Routes().Messages[env.MsgReport](old.ID, topology.OldReport(old.Disk.Number, isHeld))
			})
		}
	}
}

func TestNewClusterStartsAtHighestCommonLevel(t *testing.T) {
	testform.Slow(t)
	for seed := range uint64(8) {
		s := stoppedCluster(t, seed, 1+int(seed%4))
		isHeld := seed >= 4
		s.Nodes[len(s.Nodes)-1].HoldsLevel = isHeld
		for _, n := range s.Nodes {
			n.Start()
			s.RunFor(time.Second)
		}
		wantLevel(t, s, ring.AllowedLevel(isHeld))
		if epoch := s.Nodes[0].Core.Env.Place.Epoch; epoch != 1 {
			t.Errorf("seed %d: epoch %d", seed, epoch)
		}
	}
}

// The rebalancer also proposes, and can complete the bootstrap before the node has learned that the
// bootstrap value is durable.
func TestLevelRisesWhenAnotherProposalCompletesBootstrap(t *testing.T) {
	s := stoppedCluster(t, 1, 1)
	n := s.Nodes[0]
	n.BeforeWork = func(w *replica.Work) time.Duration {
		if w.Job != replica.JobStoreBootstrapValue {
			return 0
		}
		const delay = 10 * time.Millisecond // so that only the sync of this Work is slow
		s.Net.After(delay-1, func() { n.Slow = 5 * time.Second })
		s.Net.After(delay+100*time.Microsecond, func() { n.Slow = 0 })
		return delay
	}
	n.Start()
	s.RunFor(time.Minute)
	wantLevel(t, s, ring.Features)
}

// The pause between the steps of the bootstrap grows while a voter waits for the others.
func TestLateBootstrapRaisesTheLevelSoon(t *testing.T) {
	testform.Slow(t)
	for seed := range uint64(12) {
		s := stoppedCluster(t, seed, 3)
		s.Nodes[0].Start()
		s.RunFor(time.Duration(28_000+50*seed) * time.Millisecond)
		s.Nodes[1].Start()
		s.Nodes[2].Start()
		s.RunAtMost(time.Minute, func() bool { return s.Nodes[0].Core.Env.Known.Version > 1 })
		wantLevel(t, s, ring.Features)
		for _, n := range s.Nodes {
			if topology.Inspect(n.Core.Topology).IsBootstrapping {
				t.Errorf("seed %d: %s is still bootstrapping", seed, n.ID)
			}
		}
	}
}

func TestLevelRisesAfterTheLastHoldWithoutANewEpoch(t *testing.T) {
	s := heldCluster(t, 4) // one member is no voter
	before := s.Nodes[0].Core.Env.Place
	for _, n := range s.Nodes {
		wantLevel(t, s, ring.BaseLevel)
		if limit := s.Nodes[0].Core.Ring().MaxLevel; limit == nil || *limit != ring.BaseLevel {
			t.Fatalf("the hold of %s is not reported", n.ID)
		}
		s.MustCommit(t, n, fixture.CommitWrites(string(n.ID), sim.CommitA, sim.CommitB))
		restart(n, false)
	}

	wantLevel(t, s, ring.Features)
	after := s.Nodes[0].Core.Env.Place
	for part := range ring.Partition(ring.Partitions) {
		if after.Epoch != before.Epoch || after.EpochOf(part) != before.EpochOf(part) {
			t.Fatalf("partition %d has a new epoch", part)
		}
	}

	// A later hold neither lowers the level nor excludes the member.
	restart(s.Nodes[0], true)
	wantLevel(t, s, ring.Features)
	s.WantBoth(t, s.Nodes[0], "n4")
}

// It may return with a hold or with version 1.2, whatever it has reported before.
func TestMemberThatIsDownDelaysRise(t *testing.T) {
	testform.Slow(t)
	for _, isDeclaredDead := range []bool{false, true} {
		s := heldCluster(t, 4)
		last, absent := s.Nodes[2], s.Nodes[3]
		for _, n := range []*sim.Node{s.Nodes[0], s.Nodes[1], absent} {
			restart(n, false)
		}
		absent.Crash()
		restart(last, false)
		s.RunFor(30 * time.Second)
		wantLevel(t, s, ring.BaseLevel)
		if m := s.Nodes[0].Core.Ring().Members; m[2].Level != ring.Features || m[3].Level != 0 {
			t.Fatalf("the ring has %+v", m)
		}

		if !isDeclaredDead {
			absent.Start()
		} else if err := s.ChangeMembers(last, ring.Change{Do: ring.Remove, Node: absent.ID, Dead: true}); err != nil {
			t.Fatal(err)
		}
		wantLevel(t, s, ring.Features)
	}
}

// The last report of a member is processed after the loss of its connection. The member returns with
// a hold, and its new report is slow.
func TestLateReportDoesNotCountOnTheNextConnection(t *testing.T) {
	s := heldCluster(t, 4)
	coordinator, member := s.Nodes[0], s.Nodes[3]
	for _, n := range s.Nodes[:3] {
		restart(n, false)
	}
	member.Crash()
	s.RunFor(5 * time.Second)

	coordinator.Do(func(c *sim.Core) {
		c.Topology.Routes().Messages[env.MsgReport](member.ID, topology.NewReport(member.Disk.Number))
	})
	coordinator.Step(env.Event{Kind: env.EventLink, From: member.ID, Up: true})
	s.RunFor(5 * time.Second)
	wantLevel(t, s, ring.BaseLevel)
}

func TestOldMemberDelaysRise(t *testing.T) {
	s := heldCluster(t, 3)
	old := s.Nodes[2]
	restart(s.Nodes[0], false)
	restart(s.Nodes[1], false)
	reportAsOld(old, false)
	wantLevel(t, s, ring.BaseLevel)
	if m := s.Nodes[0].Core.Ring().Members[2]; m.Level != ring.BaseLevel || m.HoldsLevel || m.TooOld {
		t.Fatalf("the ring has %+v", m)
	}
	restart(old, false)
	wantLevel(t, s, ring.Features)
}

func TestLostReportDoesNotPreventRise(t *testing.T) {
	s := heldCluster(t, 3)
	restart(s.Nodes[0], false)
	restart(s.Nodes[1], false)
	s.Nodes[0].Do(func(c *sim.Core) { c.Topology.Reports.LinkChanged(s.Nodes[1].ID) })
	restart(s.Nodes[2], false)
	wantLevel(t, s, ring.Features)
}

// The version of a node that has joined is unknown until it reports.
func TestJoinDuringRiseDelaysIt(t *testing.T) {
	testform.Slow(t)
	s := heldCluster(t, 3)
	first, joiner := s.Nodes[0], s.AddSpare("n4")
	if err := s.ChangeMembers(first, joiner.Joining()); err != nil {
		t.Fatal(err)
	}
	for _, n := range s.Nodes[:3] {
		restart(n, false)
	}
	wantLevel(t, s, ring.BaseLevel)
	first.Do(func(c *sim.Core) { topology.ProposeRise(c.Topology) }) // as if begun before the join
	wantLevel(t, s, ring.BaseLevel)
	joiner.Joined(first.Core.Env.Known)
	wantLevel(t, s, ring.Features)
}

// A member with an empty disk starts like a member of a new cluster.
func TestLostDiskDoesNotRaiseLevel(t *testing.T) {
	s := heldCluster(t, 3)
	s.Nodes[0].HoldsLevel = false
	s.ReplaceDisk(s.Nodes[0])
	s.RunFor(30 * time.Second)
	wantLevel(t, s, ring.BaseLevel)
}

// Otherwise the others would keep forwarding requests to a leader that cannot serve them.
func TestMemberThatReturnsWithOlderVersionCountsAsDown(t *testing.T) {
	testform.Slow(t)
	for _, isHeld := range []bool{false, true} {
		s, owners := sim.CommitCluster(t)
		wantLevel(t, s, ring.Features)
		old := owners[0]
		s.MustCommit(t, old, fixture.CommitWrites("1", sim.CommitA, sim.CommitB))
		reportAsOld(old, isHeld)
		if owners[1].Core.Env.Reachable(old.ID) {
			t.Fatalf("held: %t: the old member is not excluded", isHeld)
		}
		s.MustCommit(t, owners[1], fixture.CommitWrites("2", sim.CommitA, sim.CommitB))
		restart(old, false)
		s.RunFor(5 * time.Second)
		s.WantBoth(t, old, "2")
	}
}

// lowerLevel gives a cluster a level that version 1.2 may have left, and delays all later votes.
func lowerLevel(t *testing.T, s *sim.Cluster, level uint64, voteDelay time.Duration) {
	lower := func(v register.Value) (register.Value, error) {
		topo, err := replica.DecodeTopology(v)
		if err == nil {
			topo.Level = level
			v.Data = topo.AppendTo(nil)
		}
		return v, err
	}
	delayVotes := func(register.Value, error) {
		for _, n := range s.Nodes {
			n.BeforeWork = func(w *replica.Work) time.Duration {
				if w.Job == replica.JobVote {
					return voteDelay
				}
				return 0
			}
		}
	}
	first := s.Nodes[0]
	first.Do(func(c *sim.Core) { c.Topology.Manager.Propose(c.Env.Now.Since+time.Second, lower, delayVotes) })
	if !s.RunAtMost(time.Second, func() bool { return first.Core.Env.Level() == level }) {
		t.Fatal("the level was not lowered")
	}
}

func TestClusterRisesFromEveryLevelOfLastRelease(t *testing.T) {
	testform.Slow(t)
	for level := range uint64(ring.BaseLevel + 1) {
		t.Run(fmt.Sprint("level ", level), func(t *testing.T) {
			s := heldCluster(t, 3)
			for _, key := range []string{"k", "atomic/k"} {
				if _, err := s.Put(s.Nodes[0], key, "v", ring.Quorum, true); err != nil {
					t.Fatal(err)
				}
			}

			lowerLevel(t, s, level, time.Minute)
			s.RunFor(2 * time.Second) // every member stores the level
			for _, n := range s.Nodes {
				n.Crash()
			}
			for _, n := range s.Nodes {
				n.BeforeWork, n.HoldsLevel = nil, false
				n.Start()
				if stored := n.Core.Env.Level(); stored != level {
					t.Fatalf("%s starts at level %d", n.ID, stored)
				}
			}

			wantLevel(t, s, ring.Features)
			for _, n := range s.Nodes {
				if epoch := n.Core.Env.Place.Epoch; epoch != 1 {
					t.Errorf("%s is in epoch %d", n.ID, epoch)
				}
				s.WantValue(t, n, "k", "v")
				s.WantValue(t, n, "atomic/k", "v")
			}
			s.MustCommit(t, s.Nodes[0], fixture.CommitWrites("1", sim.CommitA, sim.CommitB))
		})
	}
}

func TestLowLevelRisesDespiteHoldAndAbsentMember(t *testing.T) {
	s := heldCluster(t, 3)
	s.Nodes[2].Crash()
	lowerLevel(t, s, ring.Transactions, 0)
	wantLevel(t, s, ring.BaseLevel)
	if epoch := s.Nodes[0].Core.Env.Place.Epoch; epoch != 1 {
		t.Errorf("epoch %d", epoch)
	}
}

// Below that level, a member that runs version 1.2 would omit commit records from backups and moves.
func TestTransactionWaitsForLevelOfTransactions(t *testing.T) {
	testform.Slow(t)
	commit := fixture.CommitWrites("1", sim.CommitA, sim.CommitB)

	s := heldCluster(t, 3)
	lowerLevel(t, s, ring.Transactions-1, 100*time.Millisecond)
	s.MustCommit(t, s.Nodes[0], commit)
	if level := s.Nodes[0].Core.Env.Level(); level != ring.BaseLevel {
		t.Errorf("the transaction was committed at level %d", level)
	}

	s = heldCluster(t, 3)
	n := s.Nodes[0]
	lowerLevel(t, s, ring.Transactions-1, time.Minute)
	_, err := s.CallRaw(n, commit)
	if _, isUnavailable := errors.AsType[*wire.UnavailableError](err); !isUnavailable {
		t.Errorf("a transaction while the level cannot rise: %v", err)
	}
	s.WantBoth(t, n, "")
	if _, err := s.Put(n, "k", "v", ring.Quorum, true); err != nil {
		t.Errorf("a plain put: %v", err)
	}
	s.WantValue(t, n, "k", "v")

	s = heldCluster(t, 3)
	lowerLevel(t, s, ring.Transactions, time.Minute)
	s.MustCommit(t, s.Nodes[0], commit)
}
