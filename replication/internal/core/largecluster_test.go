package core

import (
	"fmt"
	"math/rand/v2"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/internal/member/topology"
	"kvd/replication/internal/sim/fixture"
	"kvd/replication/internal/sim/simdisk"
	"kvd/replication/ring"
	"kvd/replication/version"
)

// largeCore returns a core in a cluster of 1,000 members.
func largeCore(t testing.TB) *Core {
	t.Helper()
	members := make([]ring.Member, 1000)
	for i := range members {
		members[i].ID = ring.NodeID(fmt.Sprintf("n%d", i+1))
	}
	p, err := ring.NewPlacement(1, members, 3)
	if err != nil {
		t.Fatal(err)
	}
	disk := new(simdisk.Disk)
	if _, err := replica.ClaimStore(disk, "n1"); err != nil {
		t.Fatal(err)
	}
	r, err := replica.Open("n1", disk, p, 5, func([]byte) version.Policy { return version.KeepSiblings })
	if err != nil {
		t.Fatal(err)
	}
	first := ring.Bootstrap(p, 1, "")
	return New(env.Config{Self: "n1", Placement: p, Cluster: 1, Incarnation: 5,
		Topology: first, Known: topology.BootstrapValue(first),
		Rand: rand.New(rand.NewPCG(1, 1))}, r, Options{})
}

// fastestRun returns the shortest of several runs of fn, which excludes interference by other
// processes.
func fastestRun(runs int, fn func()) time.Duration {
	best := time.Hour
	for range runs {
		began := time.Now()
		fn()
		best = min(best, time.Since(began))
	}
	return best
}

// All requests wait while the core handles an event, so that cost must stay low in a large cluster,
// even with pending hints.
func TestCoreStepIsFastInLargeCluster(t *testing.T) {
	testform.SkipRace(t, "one goroutine")
	c := largeCore(t)
	now := env.Instant{Since: time.Second}
	c.Step(now, env.Event{Kind: env.EventTick})
	c.Env.Replica.Hints().Add([]uint32{ring.NodeID("n7").Number()}, 1)
	const events = 100
	if took := fastestRun(20, func() {
		for range events {
			c.Step(now, env.Event{Kind: env.EventLink, From: "nobody"})
		}
	}) / events; took > 10*time.Microsecond {
		t.Errorf("an event with a pending hint takes %v", took)
	}
	if took := fastestRun(20, func() { c.Repair.TombstoneGC.ObserveMembers() }); took > time.Millisecond {
		t.Errorf("ObserveMembers takes %v", took)
	}
}

// Shared returns the partitions that both members own, in either argument order.
func TestSharedReturnsCommonPartitions(t *testing.T) {
	p := fixture.Placement(7, 3, 2)
	for _, a := range p.Members {
		for _, b := range p.Members {
			shared := p.Shared(a.ID, b.ID)
			for part := range ring.Partition(ring.Partitions) {
				both := p.Owns(a.ID, part) && p.Owns(b.ID, part)
				if both != (len(shared) > 0 && shared[0] == part) {
					t.Fatalf("%s and %s: partition %d", a.ID, b.ID, part)
				}
				if both {
					shared = shared[1:]
				}
			}
		}
	}
	if p.Shared("n1", "nobody") != nil || p.Shared("nobody", "n1") != nil {
		t.Error("a non-member shares partitions")
	}
}
