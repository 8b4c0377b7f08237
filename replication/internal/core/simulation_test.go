package core_test

import (
	"strings"
	"testing"
	"time"

	"kvd/cmd/kvprove/observed"
	"kvd/cmd/kvprove/testform"
	"kvd/replication/internal/sim"
	"kvd/replication/ring"
)

// TestSimulation runs every fourth seed twice. The second run must produce the same trace.
func TestSimulation(t *testing.T) {
	sim.RunSeeds(t, "simulated", testform.Size[uint64](8, 12, sim.LongSeeds), 4, nil)
}

// TestApplicationSimulation checks S17, which is what an application observes of its own keys.
func TestApplicationSimulation(t *testing.T) {
	testform.Slow(t)
	testform.SkipRace(t, "each seed has one goroutine, and TestSimulation covers the workers")
	seeds := testform.Size[uint64](1, 2, 8)
	if ring.Partitions < 1024 && !testing.Short() {
		seeds = 300
	}
	sim.RunSeeds(t, "applications", seeds, 8, drawApplications)
}

func drawApplications(s *sim.Setup) {
	sim.DrawApplications(s)
	s.NewHistory = func(hasSiblings, hasWrongClocks bool) sim.History {
		return &observed.Key{HasSiblings: hasSiblings, HasWrongClocks: hasWrongClocks}
	}
}

// This is the negative control of TestApplicationSimulation. In a split network, sloppy quorums
// break S17, and the default ones keep it with the same seed.
func TestApplicationSimulationFailsSloppyQuorums(t *testing.T) {
	testform.Slow(t)
	simulate := func(seed uint64, isSloppy bool) (failure string) {
		return sim.Simulate(t, seed, func(s *sim.Setup) {
			drawApplications(s)
			*s = sim.Setup{Nodes: 5, Replicas: 3, Clients: 4, Moves: true, Cuts: true, Sloppy: isSloppy,
				Length: 8 * time.Second, Faults: s.Faults, NewHistory: s.NewHistory}
		}).Failure
	}
	for seed := uint64(1); seed <= 10; seed++ {
		if strings.Contains(simulate(seed, true), "S17") {
			if failure := simulate(seed, false); failure != "" {
				t.Errorf("seed %d with the default quorum: %s", seed, failure)
			}
			return
		}
	}
	t.Error("the checks find nothing wrong with sloppy quorums")
}

// TestBatchSimulation runs the simulator with clients that write batches.
func TestBatchSimulation(t *testing.T) {
	testform.Slow(t)
	testform.SkipRace(t, "each seed has one goroutine, and TestSimulation covers the workers")
	seeds := testform.Size[uint64](1, 3, 12)
	if ring.Partitions < 1024 && !testing.Short() {
		seeds = 400
	}
	sim.RunSeeds(t, "batched", seeds, 8, sim.DrawBatches)
}

// TestBulkSimulation runs the simulator with clients that write as PutAll does: their batches are
// independent, and all their writes wait for the responsive replicas.
func TestBulkSimulation(t *testing.T) {
	testform.Slow(t)
	testform.SkipRace(t, "each seed has one goroutine, and TestSimulation covers the workers")
	seeds := testform.Size[uint64](1, 2, 4)
	if ring.Partitions < 1024 && !testing.Short() {
		seeds = 60
	}
	sim.RunSeeds(t, "bulk", seeds, 8, func(s *sim.Setup) {
		sim.DrawBatches(s)
		s.Bulk = true
	})
}

// The simulator once reported these seeds as failures, although the nodes kept their guarantees.
func TestSimulatorReportsNoFalseFailure(t *testing.T) {
	if ring.Partitions == 1024 {
		t.Skip("the seeds need the build tag fewpartitions")
	}
	for _, c := range []struct {
		name string
		seed uint64
		draw func(*sim.Setup)
	}{
		{"a write is repeated under a later placement than the one it began with", 1798601902001028076,
			sim.DrawExpiring},
		{"a data shard notices a clock jump before the control shard", 1798322243278445562, sim.DrawExpiring},
		{"the only node with data purges by its wrong clock", 1798325819557150012, sim.DrawExpiring},
		{"a replica leaves after it has acknowledged a write", 1798328500027094527, sim.DrawExpiring},
		{"a hint is the only copy of a write", 1798321723004890092, sim.DrawBatches},
		{"catch-up streams begin just before the end", 1798350919451916028, sim.DrawAtomic},
		{"the member that recovers a restored cluster is leaving", 1798345481967115837, sim.DrawTransactions},
		{"a node joins and replaces another at once", 1798346451601489792, sim.DrawTransactions},
	} {
		if s := sim.Simulate(t, c.seed, c.draw); s.Failure != "" {
			t.Errorf("%s: %s", c.name, s.Failure)
		}
	}
}

// TestExpirySimulation runs the simulator with expiring values while the clocks of some nodes jump
// and drift. Half of the seeds also change the membership.
func TestExpirySimulation(t *testing.T) {
	testform.Slow(t)
	testform.SkipRace(t, "each seed has one goroutine, and TestSimulation covers the workers")
	seeds := testform.Size[uint64](1, 2, 6)
	if ring.Partitions < 1024 && !testing.Short() {
		seeds = 200
	}
	sim.RunSeeds(t, "expiring", seeds, 8, sim.DrawExpiring)
}

// TestMoves runs the simulator with membership changes. With the build tag fewpartitions it runs
// many more seeds.
func TestMoves(t *testing.T) {
	testform.Slow(t)
	testform.SkipRace(t, "each seed has one goroutine, and TestSimulation covers the workers")
	seeds, twice := testform.Size[uint64](1, 2, 8), uint64(4)
	if ring.Partitions < 1024 && !testing.Short() {
		seeds = 300
	}
	sim.RunSeeds(t, "moved", seeds, twice, sim.DrawMoves)
}

// In these seeds, a streamed deletion once brought a new value to a disk that had no room for streams.
func TestMovesAddNoValueToLowDisk(t *testing.T) {
	if ring.Partitions == 1024 {
		t.Skip("the seeds need the build tag fewpartitions")
	}
	for _, seed := range []uint64{1798533349589801749, 1798533411049549273} {
		if s := sim.Simulate(t, seed, sim.DrawMoves); s.Failure != "" {
			t.Errorf("seed %d: %s", seed, s.Failure)
		}
	}
}
