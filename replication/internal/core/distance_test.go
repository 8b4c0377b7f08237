package core_test

import (
	"testing"
	"time"

	"kvd/replication/internal/member/env"
	"kvd/replication/internal/sim"
	"kvd/replication/internal/sim/fixture"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

const longRoundTrip = 80 * time.Millisecond

// distantCluster returns a cluster whose nodes have measured a round trip of longRoundTrip.
func distantCluster(t *testing.T) *sim.Cluster {
	s := sim.AtomicCluster(t, 3, 3)
	s.SetLinks(longRoundTrip, 0)
	s.RunFor(10 * time.Second) // the earlier measurement expires
	for _, n := range s.Nodes {
		s.PutAll(t, n, 3, ring.All)
	}
	return s
}

// The first write of a partition takes several round trips and syncs at the leader.
func TestDistantLeaderIsNotTakenForSilent(t *testing.T) {
	s := distantCluster(t)
	owners, _ := s.Owners("atomic/k")
	leader, sender, isDone := owners[0], owners[1], false
	for _, n := range owners {
		n.Slow = 5 * time.Millisecond
	}
	s.Send(sender, &wire.Op{Kind: wire.KindWrite, Key: []byte("atomic/k")}, sim.Timeout, func([]byte) { isDone = true })
	for began := s.Net.Now(); !isDone; s.RunFor(5 * time.Millisecond) {
		sender.Do(func(c *sim.Core) {
			if !c.Env.IsResponsive(leader.ID) {
				t.Fatalf("the leader counts as unresponsive after %v", s.Net.Now()-began)
			}
		})
	}
}

func TestDistantTopologyChangeTakesOneRound(t *testing.T) {
	s := distantCluster(t)
	for i := range 10 {
		began := s.Net.Now()
		if err := s.ChangeMembers(s.Nodes[0], ring.Change{Do: []ring.Verb{ring.Pause, ring.Resume}[i%2]}); err != nil {
			t.Fatal(err)
		}
		if took := s.Net.Now() - began; i > 0 && took > 5*longRoundTrip/2 { // the first one measures the voters
			t.Errorf("change %d took %v, want two round trips", i, took)
		}
	}
}

func TestDistantNodeRequestsTopologyOncePerRoundTrip(t *testing.T) {
	s, requests := distantCluster(t), 0
	s.OnSend = func(to *sim.Node, message []byte) {
		if to == s.Nodes[1] && env.Kind(message[0]) == env.MsgTopology {
			requests++
		}
	}
	for end := s.Net.Now() + longRoundTrip; s.Net.Now() < end; s.RunFor(time.Millisecond) {
		s.Nodes[0].Do(func(c *sim.Core) { c.Env.RequestTopology(s.Nodes[1].ID) })
	}
	if requests != 1 {
		t.Errorf("%d requests, each of which is answered with the whole topology", requests)
	}
}

func TestHoldOutlastsDistantReadModifyWrite(t *testing.T) {
	s := distantCluster(t)
	owners, _ := s.Owners(sim.CommitA)
	leader, sender, key := owners[0], owners[1], []byte(sim.CommitA)
	s.MustCommit(t, sender, fixture.CommitWrites("first", sim.CommitA))
	s.RunFor(time.Second)
	s.MustCommit(t, sender, wire.NewTransact(&wire.Txn{Reads: [][]byte{key}, Hold: true}))
	s.Send(leader, &wire.Op{Kind: wire.KindWrite, Key: key, Value: []byte("deferred")}, sim.Timeout, func([]byte) {})
	commit := fixture.CommitWrites("holder", sim.CommitA)
	commit.Txn.Checks = []wire.Check{{Key: key, If: wire.IfValue, Have: []byte("first")}}
	s.MustCommit(t, sender, commit)
	s.RunFor(time.Second)
	s.WantValue(t, leader, sim.CommitA, "deferred")
}
