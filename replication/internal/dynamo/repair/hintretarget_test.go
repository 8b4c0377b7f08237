package repair_test

import (
	"encoding/binary"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/lsm"
	"kvd/replication/internal/dynamo/repair"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/internal/sim"
	"kvd/replication/ring"
)

// A node may crash after it has stored a new topology and before it has retargeted its hints for a
// previous owner. It must retarget them after the restart, or they are never delivered and the node
// cannot leave.
func TestHintsAreRetargetedAfterCrash(t *testing.T) {
	e := sim.NewPartitionMove(t, 1, 10)
	sender := e.OtherOwners[0]
	e.OldOwner.Crash()
	e.RunFor(20 * time.Second)
	if _, err := e.Put(sender, e.Key(0), "late", ring.Quorum, false); err != nil {
		t.Fatal(err)
	}
	e.RunFor(2 * time.Second)
	hintTargets := 0
	for _, n := range e.Nodes {
		if n.Up {
			hintTargets += len(n.Replica.Hints().Targets())
			n.Do(func(c *sim.Core) { *repair.NextRetarget(c.Repair) = env.Never })
		}
	}
	if hintTargets == 0 {
		t.Fatal("no node has hints")
	}
	e.Phase(func(o *ring.Ownership) {
		o.From = []ring.NodeID{e.OtherOwners[0].ID, e.OtherOwners[1].ID, e.NewOwner.ID}
	})
	e.RunFor(time.Second)
	for _, n := range e.Nodes {
		if n.Up {
			n.Crash()
			n.Start()
		}
	}
	e.RunFor(30 * time.Second)
	for _, n := range e.Nodes {
		if n.Up && len(n.Replica.Hints().Targets()) > 0 {
			t.Errorf("%s still has hints for %v", n.ID, n.Replica.Hints().Targets())
		}
	}
}

// Hints are retargeted even if those of one partition do not fit in a single batch.
func TestHintsExceedingOneBatchAreRetargeted(t *testing.T) {
	testform.Slow(t)
	e := sim.NewPartitionMove(t, 0, 0)
	sender, key := e.OtherOwners[0], make([]byte, 60<<10)
	e.OldOwner.Crash()
	const hints = lsm.MaxBatchBytes / (3 * 60 << 10)
	for i := range hints + 10 {
		binary.BigEndian.PutUint32(key, uint32(i))
		var b lsm.Batch
		b.Put(replica.AppendHintKey(nil, e.OldOwner.ID.Number(), e.Part, key), nil)
		if err := sender.Disk.Apply(&b); err != nil {
			t.Fatal(err)
		}
		sender.Replica.Hints().Add([]uint32{e.OldOwner.ID.Number()}, 1)
	}
	e.RunFor(20 * time.Second) // until it is down
	e.Phase(func(o *ring.Ownership) {
		o.From = []ring.NodeID{e.OtherOwners[0].ID, e.OtherOwners[1].ID, e.NewOwner.ID}
	})
	e.Until(10*time.Second, "no hints remain for the previous owner", func() bool {
		return sender.Replica.Hints().Of(e.OldOwner.ID.Number()) == 0
	})
}

// A node that has been running for longer than HintAge must store hints for a new member to which
// it has not connected yet.
func TestNewMemberGetsHintsBeforeItConnects(t *testing.T) {
	s := sim.ChangingCluster(t, 3, 3)
	n := s.Nodes[0]
	n.Configure(func(c *env.Config) { c.HintAge = time.Second })
	n4 := s.AddSpare("n4")
	s.Net.Cut(n.Name, n4.Name)
	s.Net.Cut(n4.Name, n.Name)
	if err := s.Join(n4, s.Nodes[1]); err != nil {
		t.Fatal(err)
	}
	for s.Net.Now() < time.Minute && n.Core.Env.Links[n4.ID] == nil {
		s.RunFor(time.Millisecond)
	}
	if !n.Core.Env.Hintable(n4.ID) {
		t.Error("no hints are stored for the new member")
	}
}

// At a replication factor of 1, a fallback replica can hold the only copy of a write. While it is
// down, nothing can copy that write. The write must reach all new replicas when it returns, although
// its hint names only the former sole owner.
func TestSoleHintReachesAllReplicasAfterTheFactorIsRaised(t *testing.T) {
	testform.Slow(t)
	t.Parallel()
	s := sim.ChangingCluster(t, 3, 1)
	s.MakeSloppy(t)
	owners, others := s.Owners("k")
	owners[0].Crash()
	s.RunFor(20 * time.Second)
	if _, err := s.Put(others[0], "k", "v", ring.Quorum, true); err == nil {
		t.Error("a strict write succeeds without its owner")
	}
	if _, err := s.Put(others[0], "k", "v", ring.Quorum, false); err != nil {
		t.Fatal(err)
	}
	fallback := others[0]
	if fallback.Replica.Hints().Total() != 1 {
		t.Fatal("the coordinator has no hint")
	}
	fallback.Crash()
	owners[0].Start() // it has only its stored record that the fallback replica supports the change
	s.RunFor(20 * time.Second)
	if err := s.ChangeMembers(owners[0], ring.Change{Do: ring.Replicas, Replicas: 3}); err != nil {
		t.Fatal(err)
	}
	fallback.Start()
	s.RunFor(30 * time.Second)
	for _, n := range s.Nodes {
		if o := n.Disk.Durable.Object(ring.PartitionOf([]byte("k")), []byte("k")); len(o.Siblings) != 1 {
			t.Errorf("%s lacks the write", n.ID)
		}
	}
}
