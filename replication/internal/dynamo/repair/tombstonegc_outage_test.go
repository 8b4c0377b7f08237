package repair_test

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/sim"
	"kvd/replication/ring"
)

func TestTombstonesWaitOnlyForNodesThatCanHoldTheKey(t *testing.T) {
	s := sim.AtomicCluster(t, 4, 3)
	owners, others := s.Owners("{t}")
	others[0].Crash()
	for _, key := range []string{"atomic/{t}", "{t}"} {
		mustPut(t, s, key)
		mustDelete(t, s, key)
	}
	mustPut(t, s, "{t}live")
	s.RunFor(time.Minute)
	if isStored(s, "atomic/{t}") {
		t.Error("a linearizable key waits for a node that does not own it")
	}
	got := owners[0].Core.Health().Tombstones
	if got.LiveKeys != 1 || got.Count != 1 || got.Blocked != 1 ||
		!slices.Equal(got.Unreachable, []ring.NodeID{others[0].ID}) {
		t.Errorf("while a fallback replica is down: %+v", got)
	}
}

func TestRestartsDoNotRestartTheGracePeriod(t *testing.T) {
	s := sim.ChangingCluster(t, 3, 3)
	mustPut(t, s, "k")
	mustDelete(t, s, "k")
	began, grace := s.Net.Now(), s.Nodes[0].Core.Env.Config.CollectGrace
	for i := 0; isStored(s, "k") && s.Net.Now() < began+3*grace; i++ {
		n := s.Nodes[i%3]
		n.Disk.DurableTo(n.Disk.Mark())
		n.Crash()
		n.Clock += time.Hour // must not shorten the period
		n.Start()
		s.RunFor(grace / 5)
	}
	if took := s.Net.Now() - began; took < grace || took > 2*grace {
		t.Errorf("the tombstone was kept for %v, and the grace period is %v", took, grace)
	}
}

// A full owner accepts no hinted values. Their hints kept the tombstones that filled its disk.
func TestHintsForOtherKeysDoNotKeepTombstones(t *testing.T) {
	testform.Slow(t)
	for _, nodes := range []int{3, 4} { // the coordinator has the hint, or a fallback replica
		s := sim.QuietCluster(t, nodes, env.Switches{})
		owners, _ := s.Owners("{t}")
		mustPut(t, s, "{t}deleted")
		s.RunFor(time.Second)
		owners[2].Crash()
		mustPut(t, s, "{t}hinted")
		owners[2].Disk.LimitFreeSpace(0)
		owners[2].Start()
		mustDelete(t, s, "{t}deleted")
		s.RunFor(time.Minute)
		if isKept := isStored(s, "{t}deleted"); isKept || owners[2].Has("{t}hinted") {
			t.Errorf("%d nodes: the tombstone is kept (%v), or the hint was delivered", nodes, isKept)
		}
	}
}

func TestDeleteOnAFullDiskStoresNoHint(t *testing.T) {
	s := sim.QuietCluster(t, 3, env.Switches{})
	owners, _ := s.Owners("k")
	mustPut(t, s, "k")
	s.RunFor(time.Second)
	owners[2].Crash()
	owners[0].Disk.LimitFreeSpace(0)
	s.RunFor(2 * time.Second)
	mustDelete(t, s, "k")
	s.RunFor(time.Minute)
	if n := owners[0].Replica.Hints().Total(); n > 0 {
		t.Errorf("%d hints are stored", n)
	}
	owners[2].Start()
	s.RunFor(time.Minute)
	if isStored(s, "k") {
		t.Error("the delete has not reached the member that was down")
	}
}

// Values are written while one node is down, and deleted while another is. That node has some of
// them as an owner, as a coordinator with hints, or as a fallback replica. The others restart
// throughout its outage, which lasts 30 to 240 grace periods.
func TestNoDeletedKeyReturnsAfterAnOutage(t *testing.T) {
	testform.Slow(t)
	for seed := range testform.Size[uint64](2, 3, 60) {
		rng := rand.New(rand.NewPCG(seed, 0))
		s := sim.AtomicCluster(t, 4+int(seed%2), 3)
		order := rng.Perm(len(s.Nodes))
		node := func(i int) *sim.Node { return s.Nodes[order[i]] }
		unreachable, missing, steady := node(0), node(1), node(2)
		missing.Crash()
		s.RunFor(10 * time.Second)
		var keys []string
		for i := range 40 {
			keys = append(keys, fmt.Sprint([]string{"k", "atomic/"}[i%2], i))
			if _, err := s.Put(unreachable, keys[i], "v", ring.Quorum, false); err != nil {
				t.Fatalf("seed %d: %v", seed, err)
			}
		}
		s.RunFor(time.Second)
		unreachable.Crash()
		missing.Start()
		s.RunFor(10 * time.Second)
		for _, key := range keys {
			if err := s.Delete(steady, key); err != nil {
				t.Fatalf("seed %d: %v", seed, err)
			}
		}
		for range 16 >> (seed % 4) {
			n := node(1 + rng.IntN(len(order)-1))
			n.Stop()
			n.Start()
			s.RunFor(3 * time.Second)
		}
		unreachable.Start()
		s.RunFor(30 * time.Second)
		for _, key := range keys {
			if isStored(s, key) {
				t.Errorf("seed %d: %s has returned, or its tombstone is kept", seed, key)
			}
		}
	}
}
