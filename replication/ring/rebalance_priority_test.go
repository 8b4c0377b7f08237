package ring

import (
	"slices"
	"testing"
)

// Rebalancing must not take the free capacity of a node while a restore to that node waits for its
// source.
func TestRestoresGoBeforeRebalancing(t *testing.T) {
	topo := bootstrapped(t, 6)
	topo.Members[0].State = Lost
	plan := func(part Partition, from, to []NodeID) {
		topo.Parts[part] = Ownership{Since: 1, From: from, To: to, Phase: Planned}
	}
	plan(0, []NodeID{"n3"}, []NodeID{"n5"}) // rebalances into a node that restores
	plan(1, []NodeID{"n3"}, []NodeID{"n6"}) // rebalances between other nodes
	plan(2, []NodeID{"n1", "n2"}, []NodeID{"n4", "n2"})
	plan(3, []NodeID{"n1", "n2"}, []NodeID{"n4", "n2"})
	plan(4, []NodeID{"n1", "n2"}, []NodeID{"n5", "n2"}) // waits for n2
	v := idealView(map[NodeID]bool{"n1": true})
	v.Bytes = func(Partition) int64 { return 1 << 30 }
	v.Covered = func(Partition, NodeID, NodeID) bool { return false }
	steer := func() (copying []int) {
		if next, _ := Steer(topo, v); next != nil {
			topo = next
		}
		for part, o := range topo.Parts {
			if o.Phase == Copying {
				copying = append(copying, part)
			}
		}
		return copying
	}
	if got := steer(); !slices.Equal(got, []int{1, 2, 3}) {
		t.Errorf("partitions %v are being copied", got)
	}
	v.Faulty = func(_ Partition, who NodeID) NodeID { return who }
	if got := steer(); !slices.Contains(got, 0) {
		t.Errorf("stuck restores hold up rebalancing: partitions %v are being copied", got)
	}
}

// A member that cannot delete its partitions is removed only when their owners have pulled them.
func TestFullMemberIsRemovedAfterTheLastPull(t *testing.T) {
	v := idealView(nil)
	v.Dropped = func(_ Partition, who NodeID) bool { return who != "n4" }
	topo, _ := steerUntilIdle(t, must(t, bootstrapped(t, 4), Change{Do: Remove, Node: "n4"}), v)
	last := Partition(slices.IndexFunc(topo.Parts[:], func(o Ownership) bool { return len(o.Left) > 0 }))
	v.Faulty = func(_ Partition, who NodeID) NodeID { return who }
	v.Covered = func(part Partition, who, _ NodeID) bool { return part != last || who == "n1" }
	if topo, _ = steerUntilIdle(t, topo, v); len(topo.Members) != 4 {
		t.Fatal("n4 was removed before a majority of the owners had pulled from it")
	}
	v.Covered = idealView(nil).Covered
	if topo, why := steerUntilIdle(t, topo, v); len(topo.Members) != 3 || why != "" {
		t.Errorf("%d members; waits: %q", len(topo.Members), why)
	}
}
