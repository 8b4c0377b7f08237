package linear_test

import (
	"fmt"
	"testing"
	"time"

	"kvd/cmd/kvprove/simnet"
	"kvd/cmd/kvprove/testform"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/internal/sim"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// Owners that cannot vote yet redirect a request to each other. It must pause between its attempts,
// instead of circulating as fast as the network allows.
func TestRedirectsPauseWhileNoOwnerCanVote(t *testing.T) {
	testform.Slow(t)
	if ring.Partitions < 1024 {
		t.Skip("with few partitions, the acceptors recover before the request arrives")
	}
	s := sim.New(t, 1, func(c *sim.Setup) {
		*c = sim.Setup{Nodes: 3, Replicas: 3, CAS: true, Faults: simnet.Faults{Delay: 200 * time.Microsecond}}
	})
	for _, n := range s.Nodes {
		s.Until(t, "the node is ready", func() bool { return n.Core.Env.Ready })
	}
	first, key := s.Nodes[0], "atomic/k"
	for i := 0; ring.PartitionOf([]byte(key)) != ring.Partitions-1; i++ { // its acceptors recover last
		key = fmt.Sprint("atomic/", i)
	}
	count := func() (forwards int) {
		for _, n := range s.Nodes {
			forwards += int(n.Core.Counts.Received[env.MsgForward])
		}
		return forwards
	}
	began, before := s.Net.Now(), count()
	_, err := s.Get(first, key, 0)
	took, forwards := s.Net.Now()-began, count()-before
	if err != nil || forwards < 2 || forwards > 5+int(took/(10*time.Millisecond)) {
		t.Errorf("%d forwarded messages in %v: %v", forwards, took, err)
	}
}

// A leader that has promised a later round to another node must not propose from its cache. The key
// may have changed, and the leader could then not tell whether its own write was applied.
func TestDeposedLeaderDoesNotReportUnknownOutcome(t *testing.T) {
	const key = "atomic/k"
	s := sim.AtomicCluster(t, 3, 3)
	owners, _ := s.Owners(key)
	first, second := owners[0], owners[1]
	write := func(n *sim.Node) {
		t.Helper()
		if _, err := s.Change(n, key, wire.Change{Do: wire.DoAdd, By: 1}); err != nil {
			t.Fatalf("at %s: %v", n.ID, err)
		}
	}
	write(first)
	first.Paused = true
	s.RunFor(15 * time.Second)
	write(second)
	first.Resume()
	s.RunFor(15 * time.Second)
	write(first) // may take over, because the node has missed who won the later round
	part := ring.PartitionOf([]byte(key))
	round := first.Replica.PromisedRound(part)
	write(second)
	write(first)
	if first.Replica.PromisedRound(part) != round {
		t.Error("the nodes keep deposing each other")
	}
}

// The entry node cannot reach the leader. The owner that it nominates is not ready, and so keeps
// redirecting it to that leader.
func TestOwnerThatCannotTakeOverIsPassedOver(t *testing.T) {
	const key = "atomic/k"
	for _, entryIsOwner := range []bool{true, false} {
		s := sim.AtomicCluster(t, 4, 3)
		owners, others := s.Owners(key)
		leader, unready, entry := owners[0], owners[1], owners[2]
		if !entryIsOwner {
			entry = others[0]
		}
		for _, n := range s.Nodes {
			if _, err := s.CallRaw(n, incrementOp(key)); err != nil {
				t.Fatal(err)
			}
		}

		unready.BeforeWork = func(w *replica.Work) time.Duration {
			if w.Job == replica.JobConfirmIncarnation {
				return time.Minute
			}
			return 0
		}
		unready.Do(func(c *sim.Core) { c.Env.Ready = false })
		s.Net.Cut(entry.Name, leader.Name)
		s.Net.Cut(leader.Name, entry.Name)
		entry.LinkBreaks(leader)
		leader.LinkBreaks(entry)
		s.RunFor(time.Second)

		began := s.Net.Now()
		if _, err := s.CallRaw(entry, incrementOp(key)); err != nil || s.Net.Now()-began > time.Second {
			t.Errorf("the entry node is an owner: %t: %v after %v", entryIsOwner, err, s.Net.Now()-began)
		}
		if unready.Core.Env.Ready {
			t.Fatal("the nominated owner has become ready")
		}
	}
}

// The leader reaches only the entry node, which misses its first resignation. During a move, the
// entry node drops one that has an older partition epoch.
func TestLostResignationIsRepeated(t *testing.T) {
	const key = "atomic/k"
	s := sim.AtomicCluster(t, 4, 3)
	owners, others := s.Owners(key)
	leader, entry := owners[0], others[0]
	if _, err := s.CallRaw(entry, incrementOp(key)); err != nil {
		t.Fatal(err)
	}
	for _, n := range owners[1:] {
		s.Net.Cut(leader.Name, n.Name)
		s.Net.Cut(n.Name, leader.Name)
		leader.LinkBreaks(n)
		n.LinkBreaks(leader)
	}
	for lacksQuorum := false; !lacksQuorum; s.RunFor(100 * time.Millisecond) { // each call probes
		leader.Do(func(c *sim.Core) { lacksQuorum = c.Env.LacksQuorum(ring.PartitionOf([]byte(key))) })
	}

	s.Net.Cut(leader.Name, entry.Name)
	s.Net.After(5*time.Millisecond, func() {
		s.Net.Heal()
		for _, n := range owners[1:] {
			s.Net.Cut(leader.Name, n.Name)
			s.Net.Cut(n.Name, leader.Name)
		}
	})
	if _, err := s.CallRaw(entry, incrementOp(key)); err != nil {
		t.Error(err)
	}
}
