package topology_test

import (
	"errors"
	"strings"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/internal/member/topology"
	"kvd/replication/internal/sim"
	"kvd/replication/internal/sim/fixture"
	"kvd/replication/ring"
	"kvd/replication/simnet"
	"kvd/replication/wire"
)

// wantLevel checks the feature level of every node that is up.
func wantLevel(t *testing.T, s *sim.Cluster, want uint64) {
	t.Helper()
	s.RunFor(time.Second)
	for _, n := range s.Nodes {
		if n.Up && n.Core.Env.Level() != want {
			t.Fatalf("%s is at feature level %d, want %d", n.ID, n.Core.Env.Level(), want)
		}
	}
}

func TestNewClusterStartsAtHighestCommonLevel(t *testing.T) {
	for seed := range uint64(8) {
		s := sim.New(t, seed, func(c *sim.Setup) {
			*c = sim.Setup{Nodes: 1 + int(seed%4), Replicas: 1, Bootstraps: true, Moves: true, IsNew: true,
				Spread: time.Second, Faults: simnet.Faults{Delay: time.Millisecond, Jitter: 5 * time.Millisecond}}
		})
		want := uint64(env.InitialLevel)
		if seed >= 4 {
			want = ring.Linearizable
			s.Nodes[len(s.Nodes)-1].MaxLevel = &want
		}
		s.RunFor(20 * time.Second)
		wantLevel(t, s, want)
		first := s.Nodes[0].Core
		rises := first.Topology.Manager.TakeRises()
		if first.Env.Place.Epoch != 1 || len(rises) != 1 || !strings.Contains(rises[0].Cause, "new cluster") {
			t.Errorf("seed %d: epoch %d, rises %+v", seed, first.Env.Place.Epoch, rises)
		}
	}
}

// The rebalancer also proposes, and can complete the bootstrap before the node has learned that the
// bootstrap value is durable.
func TestLevelRisesWhenAnotherProposalCompletesBootstrap(t *testing.T) {
	s := sim.New(t, 1, func(c *sim.Setup) {
		*c = sim.Setup{Nodes: 1, Replicas: 1, Bootstraps: true, Moves: true, IsNew: true, Spread: time.Second}
	})
	n := s.Nodes[0]
	n.BeforeWork = func(w *replica.Work) time.Duration {
		if w.Kind != replica.WorkBootstrap {
			return 0
		}
		const delay = 10 * time.Millisecond // so that only the sync of this Work is slow
		s.Net.After(delay-1, func() { n.Slow = 5 * time.Second })
		s.Net.After(delay+100*time.Microsecond, func() { n.Slow = 0 })
		return delay
	}
	s.RunFor(time.Minute)
	wantLevel(t, s, env.InitialLevel)
}

// A member with an empty disk starts like a member of a new cluster.
func TestLostDiskDoesNotRaiseLevel(t *testing.T) {
	s := sim.ChangingCluster(t, 3, 3)
	s.Setup.Off.InitialLevel = false
	s.ReplaceDisk(s.Nodes[0])
	s.RunFor(30 * time.Second)
	wantLevel(t, s, 0)
}

func TestMemberThatIsDownDoesNotBlockRise(t *testing.T) {
	testform.Slow(t)
	s, owners := sim.CommitCluster(t)
	absent := owners[2]
	before := absent.Core.Env.Place
	absent.Crash()
	for _, n := range owners[:2] { // they must remember what it supports
		s.RestartWithLimit(n, nil)
	}
	s.MustCommit(t, owners[0], fixture.CommitWrites("1", sim.CommitA, sim.CommitB))
	wantLevel(t, s, ring.Transactions)
	for part := range ring.Partition(ring.Partitions) {
		if owners[1].Core.Env.Place.Stamp(part) <= before.Stamp(part) {
			t.Fatalf("an older version on the absent member could take part in partition %d", part)
		}
	}
	rises := owners[1].Core.Topology.Manager.TakeRises()
	if len(rises) != 1 || rises[0].To != ring.Transactions || !strings.Contains(rises[0].Cause, "transaction") {
		t.Errorf("rises: %+v", rises)
	}
	absent.Start()
	s.RunFor(5 * time.Second)
	s.WantBoth(t, absent, "1")
}

// Otherwise the others would keep forwarding requests to a leader that cannot serve them.
func TestMemberThatReturnsWithOlderVersionCountsAsDown(t *testing.T) {
	testform.Slow(t)
	s, owners := sim.CommitCluster(t)
	s.MustCommit(t, owners[0], fixture.CommitWrites("1", sim.CommitA, sim.CommitB))
	s.RunFor(time.Second)
	old := owners[0]
	for _, n := range owners[1:] {
		report := &env.Message{Kind: env.MsgReport, Body: topology.EncodeReport(ring.Linearizable)}
		n.Do(func(c *sim.Core) { c.Topology.Routes().Messages[env.MsgReport](old.ID, report) })
		n.Do(func(c *sim.Core) { c.Env.Link(old.ID).Replaced = false }) // the report names no disk
	}
	s.MustCommit(t, owners[1], fixture.CommitWrites("2", sim.CommitA, sim.CommitB))
	s.RestartWithLimit(old, nil)
	s.WantBoth(t, old, "2")
}

func TestLimitOfMemberSurvivesPowerLoss(t *testing.T) {
	s, owners := sim.CommitCluster(t)
	holder, witness, limit := owners[2], owners[0], uint64(ring.Linearizable)
	s.RestartWithLimit(holder, &limit)
	holder.Crash()
	witness.Disk.Log = nil // every unsynced write is lost
	s.RestartWithLimit(witness, nil)
	if got := witness.Core.Env.RecordedLevel(holder.ID); got != limit {
		t.Errorf("the recorded level is %d, want %d", got, limit)
	}
}

func TestOneMemberHoldsLevel(t *testing.T) {
	testform.Slow(t)
	s, owners := sim.CommitCluster(t)
	holder, limit := owners[2], uint64(ring.Linearizable)
	s.RestartWithLimit(holder, &limit)
	refused := func(n *sim.Node) {
		t.Helper()
		began := s.Net.Now()
		_, err := s.CallRaw(n, fixture.CommitWrites("1", sim.CommitA, sim.CommitB))
		if !errors.Is(err, wire.ErrTxnUnsupported) || s.Net.Now()-began > time.Second/2 {
			t.Fatalf("a transaction at %s, after %v: %v", n.ID, s.Net.Now()-began, err)
		}
		if holder.Up && !errors.Is(wire.Cause(err), wire.ErrChangeLimit) {
			t.Fatalf("%s does not report the limit as the cause: %v", n.ID, err)
		}
		if _, err := changeUsers(n, fixture.AddUser("root")); err == nil {
			t.Fatalf("%s has added a user", n.ID)
		}
		if n.Core.Topology.Reports.AllSupport(ring.Ingestion) {
			t.Fatalf("%s may ingest SSTables, which prevents a downgrade", n.ID)
		}
		wantLevel(t, s, limit)
	}
	refused(holder)
	refused(owners[0])
	holder.Crash()
	s.RestartWithLimit(owners[0], nil)
	refused(owners[0])
	holder.MaxLevel = nil
	holder.Start()
	s.RunFor(5 * time.Second)
	wantLevel(t, s, limit)
	s.MustCommit(t, owners[0], fixture.CommitWrites("1", sim.CommitA, sim.CommitB))
	wantLevel(t, s, ring.Transactions)
}
