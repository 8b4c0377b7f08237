package main

import (
	"errors"
	"testing"
	"time"

	"kvd/replication"
)

// The demo destroyed a second disk while the wiped node still awaited data from it, and lost a write
// that only these two nodes had acknowledged. The wiped node's key count had looked complete.
func TestDemoDoesNotKillANodeThatARepairDependsOn(t *testing.T) {
	if err := checkCaughtUp(wellCluster()); err != nil {
		t.Errorf("healthy cluster: %v", err)
	}
	catchUp := func(progress replication.CatchUp) func(*clusterView) {
		return func(v *clusterView) { v.nodes["n4"].Health = &replication.NodeHealth{CatchUp: progress} }
	}
	for name, change := range map[string]func(*clusterView){
		"full key count, one partition missing": catchUp(replication.CatchUp{Partitions: 600, Missing: 1,
			Keys: 7000, ExpectedKeys: 7000, WaitsFor: []replication.NodeID{"n3"}}),
		"not compared since the restart": catchUp(replication.CatchUp{Partitions: 600, Unverified: 1}),
		"pending hint":                   func(v *clusterView) { v.nodes["n1"].Cluster.Members[3].Hints = 1 },
		"no status":                      func(v *clusterView) { v.unasked("n4", errors.New("timeout")) },
	} {
		v := wellCluster()
		change(v)
		if checkCaughtUp(v) == nil {
			t.Errorf("%s: the demo would continue", name)
		}
	}
}

func TestPercentile(t *testing.T) {
	times := []time.Duration{5, 1, 4, 2, 3}
	if p := percentile(times, 50); p != 3 {
		t.Errorf("the median of 1 to 5 is %d", p)
	}
}
