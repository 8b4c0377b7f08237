package commands

import (
	"strings"
	"testing"

	"kvd/replication/ring"
	"kvd/replication/wire"
)

// A plan reports its risks, and what to do about a node that cannot hand over its partitions.
func TestPlanWarns(t *testing.T) {
	m := &wire.ClusterMembers{Plan: &ring.Plan{Partitions: 9, Lost: 1, Fragile: 2, Crowded: 3},
		Members: []wire.MemberState{{ID: "n1", Alive: "alive"}, {ID: "n2", Alive: "down"}}}
	all := strings.Join(planWarnings(&ring.Change{Do: ring.Drain, Node: "n2"}, m), "\n")
	for _, want := range []string{"DATA LOSS: a majority of the replicas of 1 partition ",
		"2 partitions will reject QUORUM writes", "3 partitions will have two",
		"n2 is down, so its partitions will not move until it is back", "kvd node remove n2 --dead"} {
		if !strings.Contains(all, want) {
			t.Errorf("no %q in:\n%s", want, all)
		}
	}
	m.Plan, m.Paused = &ring.Plan{Partitions: 9}, true
	for _, c := range []ring.Change{{Do: ring.Drain, Node: "n1"}, {Do: ring.Remove, Node: "n2", Dead: true}} {
		if got := planWarnings(&c, m); len(got) != 1 || !strings.Contains(got[0], "kvd node resume") {
			t.Errorf("%+v: %q", c, got)
		}
	}
}

func TestPlanWarnsOfLessRedundancy(t *testing.T) {
	m := &wire.ClusterMembers{Plan: &ring.Plan{FewerReplicas: &ring.Reduction{From: 3, To: 1, Partitions: 1024},
		FewerZones: &ring.Reduction{From: 3, To: 2, Partitions: 7}, FewerVoters: &ring.Reduction{From: 5, To: 3}}}
	all := strings.Join(planWarnings(&ring.Change{Do: ring.Replicas}, m), "\n")
	for _, want := range []string{"fewer replicas, 1 instead of 3. The loss of one disk will lose data.",
		"7 partitions will be in fewer zones, 2 instead of 3", "fewer voters, 3 instead of 5",
		"tolerate 1 node failure "} {
		if !strings.Contains(all, want) {
			t.Errorf("no %q in:\n%s", want, all)
		}
	}
}
