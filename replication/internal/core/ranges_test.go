package core_test

import (
	"flag"
	"testing"

	"kvd/cmd/kvprove/testform"
	"kvd/replication/internal/sim"
)

var rangeSeeds = flag.Uint64("range-seeds", 0, "the number of seeds of TestRangeSimulation")

// TestRangeSimulation checks scans and range deletes in all three types of bucket, on clusters that
// have been through the faults and moves of a simulation.
func TestRangeSimulation(t *testing.T) {
	testform.Slow(t)
	first, last := uint64(1), max(*rangeSeeds, 3)
	if *sim.Seed != 0 {
		first, last = *sim.Seed, *sim.Seed
	}
	total := map[string]int64{}
	for seed := first; seed <= last; seed++ {
		s := sim.Simulate(t, seed, func(s *sim.Setup) {
			sim.DrawAtomic(s)
			s.LWW, s.Length = seed%2 == 0, s.Length/4
		})
		if s.CheckRanges(); s.Failure != "" {
			t.Errorf("seed %d: %s\nrepeat: %s", seed, s.Failure, sim.RepeatCommand(t, seed))
		}
		for _, name := range []string{"keys compared in ranges", "keys deleted in ranges",
			"range requests during a move", "range requests given up"} {
			total[name] += s.Counters[name]
		}
	}
	if t.Log(total); total["keys compared in ranges"] == 0 {
		t.Error("no scan has succeeded")
	}
}
