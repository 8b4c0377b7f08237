package ring

import (
	"fmt"
	"testing"

	"kvd/cmd/kvprove/testform"
)

// settle applies a change and finishes its moves. It also returns the plan.
func settle(t *testing.T, topo *Topology, c Change) (*Topology, Plan) {
	t.Helper()
	next := must(t, topo, c)
	plan := PlanOf(topo, next, func(Partition) int64 { return 1 })
	next, _ = steerUntilIdle(t, next, idealView(nil))
	return next, plan
}

func setZone(i int, zone string) Change {
	return Change{Do: Set, Node: NodeID(fmt.Sprint("n", i)), Zone: &zone}
}

func checkBalanced(t *testing.T, topo *Topology) {
	t.Helper()
	for id, n := range owned(topo) {
		if share := 3 * Partitions / len(topo.Members); n > share+1 {
			t.Fatalf("%s has %d partitions, but its share is %d", id, n, share)
		}
	}
}

func checkSpread(t *testing.T, topo *Topology) {
	t.Helper()
	for part, o := range topo.Parts {
		if n := topo.zonesOf(o.From); n != 3 {
			t.Fatalf("partition %d is in %d zones", part, n)
		}
	}
}

func TestFirstNodeOfAZoneGetsOnlyItsShare(t *testing.T) {
	join, zone := joining(7), "rack2"
	join.Zone = &zone
	topo, _ := settle(t, bootstrapped(t, 6), join)
	checkBalanced(t, topo)
	topo, _ = settle(t, topo, joining(8))
	checkBalanced(t, topo)
}

// In whatever order the members get their zones or lose them, only the last new zone moves data.
func TestZonesAreIntroducedAndRemovedOneByOne(t *testing.T) {
	testform.SkipRace(t, "one goroutine")
	for _, zones := range []string{"aabbcc", "abcabc"} {
		topo, plan := bootstrapped(t, len(zones)), Plan{}
		for i, zone := range zones {
			topo, plan = settle(t, topo, setZone(i+1, string(zone)))
			isLast := i == len(zones)-1
			if (plan.Copies > 0) != isLast || plan.Crowded > 0 || plan.FewerZones != nil {
				t.Fatalf("%s, member %d: %+v", zones, i+1, plan)
			}
			checkBalanced(t, topo)
		}
		checkSpread(t, topo)
		for i := range zones {
			if topo, plan = settle(t, topo, setZone(i+1, "")); plan.Copies > 0 {
				t.Fatalf("%s, member %d without a zone: %+v", zones, i+1, plan)
			}
		}
	}
}

// A cluster that is spread over zones stays so, although some of its members have no zone.
func TestMembersWithoutAZoneDoNotEndTheUseOfZones(t *testing.T) {
	for _, third := range []string{"c", ""} {
		var members []Member
		for i, zone := range []string{"a", "a", "b", "b", third, third} {
			members = append(members, Member{ID: NodeID(fmt.Sprint("n", i+1)), Zone: zone})
		}
		topo := Bootstrap(mustPlace(t, members, 3), 1, "")
		if err := topo.replan("", ""); err != nil || topo.Progress(func(Partition) int64 { return 1 }).Partitions > 0 {
			t.Fatalf("planning again moves partitions, or fails: %v", err)
		}
		for _, c := range []Change{joining(7), joining(8), {Do: Remove, Node: "n1", Dead: true}} {
			topo, _ = settle(t, topo, c)
			checkSpread(t, topo)
		}
	}
}
