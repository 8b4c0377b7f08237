package ring

import (
	"slices"
	"testing"
)

// withRecordedDisks returns a cluster at the newest feature level, whose member nX has the disk 10+X.
func withRecordedDisks(t *testing.T, members, replicas int) *Topology {
	topo := Bootstrap(mustPlace(t, someMembers(members, 1), replicas), 1, "")
	topo.Level = Features
	return topo.WithDisks(func(id NodeID) Disk { return Disk{ID: disksFrom(10)(id)} })
}

func withNewDisks(topo *Topology, isCatchingUp bool, ids ...NodeID) *Topology {
	return topo.WithDisks(func(id NodeID) Disk {
		if !slices.Contains(ids, id) {
			return Disk{}
		}
		return Disk{ID: disksFrom(20)(id), IsCatchingUp: isCatchingUp}
	})
}

func TestLossesNeedAWriteQuorumOfNewDisks(t *testing.T) {
	wiped := []NodeID{"n1", "n2", "n3"}
	for replicas, quorum := range map[int]int{1: 1, 2: 2, 3: 2, 5: 3} {
		topo := withRecordedDisks(t, 9, replicas)
		for n := 1; n <= len(wiped); n++ {
			topo = withNewDisks(topo, true, wiped[n-1])
			for part := range topo.Parts {
				owners := topo.Parts[part].From
				if want := len(owners)-len(without(owners, wiped[:n])) >= quorum; topo.Losses.Has(part) != want {
					t.Fatalf("%v after the loss of %v: lost is not %v", owners, wiped[:n], want)
				}
			}
		}

		decoded, err := DecodeTopology(topo.AppendTo(nil))
		if err != nil || decoded.Losses != topo.Losses || !slices.Equal(decoded.Members, topo.Members) {
			t.Fatalf("the encoding loses state: %v", err)
		}
		if withNewDisks(topo, false, wiped...).Losses != topo.Losses {
			t.Error("catching up has ended the loss")
		}
	}
}

func TestCaughtUpAndRestoredDisksAreNoLoss(t *testing.T) {
	topo := withNewDisks(withRecordedDisks(t, 3, 3), true, "n1")
	topo = topo.WithDisks(func(id NodeID) Disk {
		return map[NodeID]Disk{"n1": {ID: 21}, "n2": {ID: 22, IsCatchingUp: true}}[id]
	})
	restored, err := withRecordedDisks(t, 3, 3).Recover(Recovery{Generation: 5, Disk: disksFrom(20)})
	if err != nil || topo.Losses.Count() > 0 || restored.Losses.Count() > 0 || restored.Settings != nil {
		t.Errorf("%d and %d losses: %v", topo.Losses.Count(), restored.Losses.Count(), err)
	}
}

// Below the newest level, its peers could not tell which partitions were lost with its disk.
func TestEmptiedMemberStartsWithoutAVoteOnlyAtTheNewestLevel(t *testing.T) {
	topo := *withRecordedDisks(t, 3, 3)
	for level, want := range map[uint64]bool{BaseLevel: false, Features: true} {
		topo.Level = level
		if topo.AdmitsUnrecorded(Change{Do: Join, Node: "n1", Disk: 99, Empty: true}) != want {
			t.Errorf("at level %d, the member is admitted: %v", level, !want)
		}
	}
}

func TestAcceptanceCoversOnlyThePlannedLoss(t *testing.T) {
	first := withNewDisks(withRecordedDisks(t, 5, 3), true, "n1", "n2")
	accepted, err := first.With(Change{Do: AcceptLoss})
	if err != nil {
		t.Fatal(err)
	}
	plan := PlanOf(first, accepted, func(Partition) int64 { return 0 })
	if plan.Lost != first.Losses.Count() || accepted.Losses.Count() > 0 {
		t.Errorf("the plan has %d of %d losses", plan.Lost, first.Losses.Count())
	}
	if _, err := withNewDisks(first, true, "n3").With(Change{Do: AcceptLoss, Basis: plan.Basis}); err == nil {
		t.Error("a further loss was accepted with the earlier plan")
	}
}

// The members' disks are recorded a moment after the bootstrap. Two that were lost before then passed for first disks.
func TestDisksThatWereNeverRecordedCountAsLost(t *testing.T) {
	topo := Bootstrap(mustPlace(t, someMembers(5, 1), 3), 1, "")
	topo.Level = Features
	for i, id := range []NodeID{"n3", "n4"} {
		var err error
		join := Change{Do: Join, Node: id, Disk: uint64(20 + i), Empty: true, Level: Features}
		if topo, err = topo.With(join); err != nil {
			t.Fatal(err)
		}
	}
	if topo.Losses.Count() == 0 {
		t.Error("no partition is lost")
	}
}
