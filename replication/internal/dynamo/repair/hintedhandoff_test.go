package repair_test

import (
	"fmt"
	"testing"
	"time"

	"kvd/cmd/kvprove/simnet"
	"kvd/cmd/kvprove/testform"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/internal/sim"
	"kvd/replication/ring"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// A key that changes faster than its hint can be delivered must not block anti-entropy.
func TestHotHintDoesNotBlockAntiEntropy(t *testing.T) {
	testform.Slow(t)
	s := sim.QuietCluster(t, 3, env.Switches{})
	a, b, c := s.Nodes[0], s.Nodes[1], s.Nodes[2]
	a.Configure(func(c *env.Config) { c.HintAge = 30 * time.Second })
	c.Crash()
	b.Crash() // otherwise b would repair c
	s.RunFor(16 * time.Second)
	if _, err := s.Put(a, "hot", "v", ring.One, true); err != nil {
		t.Fatal(err)
	}
	s.RunFor(a.Core.Env.Config.HintAge)
	const keys = 30
	for i := range keys { // too late for hints
		if _, err := s.Put(a, fmt.Sprint("k", i), "v", ring.One, true); err != nil {
			t.Fatal(err)
		}
	}
	var write func()
	write = func() { // bypasses the core for speed
		a.Replica.Do(&replica.Work{Kind: replica.WorkUpdate, Part: ring.PartitionOf([]byte("hot")), Key: []byte("hot"),
			Value: []byte("v"), Blind: true, WallMillis: a.Instant().WallMillis})
		a.Disk.DurableTo(a.Disk.Mark())
		s.Net.After(600*time.Microsecond, write)
	}
	write()
	c.Start()
	s.RunFor(45 * time.Second)
	has := 0
	for i := range keys {
		if c.Has(fmt.Sprint("k", i)) {
			has++
		}
	}
	if has < keys {
		t.Errorf("%d of %d keys are there 45 s after the node has come back", has, keys)
	}
}

// recoverMissedWrites writes while an owner is down, restarts it, and returns an error if it still
// lacks keys a minute later.
func recoverMissedWrites(t testing.TB, off env.Switches) error {
	s := sim.QuietCluster(t, 3, off)
	unreachable := s.Nodes[2]
	unreachable.Crash()
	s.RunFor(20 * time.Second)
	const keys = 50
	for i := range keys {
		if _, err := s.Put(s.Nodes[i%2], fmt.Sprint("k", i), "v", ring.Quorum, false); err != nil {
			return fmt.Errorf("a write with two of three: %w", err)
		}
	}
	unreachable.Start()
	s.RunFor(60 * time.Second)
	lacking := 0
	for i := range keys {
		if !unreachable.Has(fmt.Sprint("k", i)) {
			lacking++
		}
	}
	if lacking > 0 {
		return fmt.Errorf("%d of %d keys are missing after the outage", lacking, keys)
	}
	return nil
}

func TestHintedHandoffRepairsMissedWrites(t *testing.T) {
	sim.CheckNecessary(t, env.Switches{Hints: true, Trees: true}, func(off env.Switches) error {
		off.Trees = true // only hints can repair the replica
		return recoverMissedWrites(t, off)
	})
}

// The window stayed at four hints, because it grew only if they were acknowledged within 50 ms.
func TestHandoffToDistantNodeTakesFewRoundTrips(t *testing.T) {
	testform.Slow(t)
	const keys, roundTrip = 2000, 80 * time.Millisecond
	s := sim.ChangingCluster(t, 3, 3)
	holder, unreachable := s.Nodes[0], s.Nodes[2]
	unreachable.Crash()
	s.RunFor(10 * time.Second)
	s.PutAll(t, holder, keys, ring.Quorum)
	s.RunFor(time.Second)
	pending := func() int { return holder.Replica.Hints().Of(unreachable.ID.Number()) }
	if pending() != keys {
		t.Fatalf("%d hints", pending())
	}
	s.Net.Faults.Delay = roundTrip / 2
	unreachable.Start()
	s.Until(t, "the handoff begins", func() bool { return pending() < keys })
	if s.RunFor(25 * roundTrip); pending() > 0 {
		t.Errorf("%d hints are left", pending())
	}
}

// A hint is kept until its target has acknowledged the data, however many messages are lost.
func TestHintsSurviveLoss(t *testing.T) {
	s := sim.QuietCluster(t, 3, env.Switches{Trees: true})
	unreachable := s.Nodes[2]
	unreachable.Crash()
	s.RunFor(20 * time.Second)
	const keys = 50
	for i := range keys {
		if _, err := s.Put(s.Nodes[0], fmt.Sprint("k", i), "v", ring.Quorum, false); err != nil {
			t.Fatal(err)
		}
	}
	s.Net.Faults.Loss = 0.4
	unreachable.Start()
	s.RunFor(5 * time.Minute)
	for i := range keys {
		if !unreachable.Has(fmt.Sprint("k", i)) {
			t.Errorf("k%d is missing", i)
		}
	}
	if n := s.Nodes[0].Replica.Hints().Of(unreachable.ID.Number()); n != 0 {
		t.Errorf("%d hints are left", n)
	}
}

// If a fallback replica receives a newer write during a handoff, it keeps that write for the next
// one.
func TestHandoffKeepsNewerWrite(t *testing.T) {
	s := sim.QuietCluster(t, 5, env.Switches{Trees: true})
	s.MakeSloppy(t)
	owners, others := s.Owners("k")
	owners[0].Crash()
	owners[1].Crash()
	s.RunFor(30 * time.Second)
	if _, err := s.Put(owners[2], "k", "old", ring.Quorum, false); err != nil {
		t.Fatal(err)
	}
	fallback := others[0]
	if !fallback.Has("k") {
		fallback = others[1]
	}
	part := ring.PartitionOf([]byte("k"))
	old := fallback.Disk.Live.Object(part, []byte("k"))
	if _, err := s.Put(owners[2], "k", "new", ring.Quorum, false); err != nil {
		t.Fatal(err)
	}
	// The acknowledgment of the older write arrives late.
	delivered := []replica.Entry{{Part: part, Key: []byte("k"), Digest: old.Digest()}}
	for _, owner := range owners[:2] {
		w := replica.DeleteHints(replica.ObjectHints, owner.ID.Number(), delivered, nil)
		if fallback.Replica.Do(w); w.Result.Err != nil || !fallback.Has("k") {
			t.Fatalf("the fallback replica has deleted the newer write: %v", w.Result.Err)
		}
	}
}

// A fallback replica that has handed off and deleted a key must not continue its dot sequence for
// that key. Its new clock would cover its earlier write, which was never superseded, and the owner
// would discard that write.
func TestFallbackDoesNotSupersedeHandedOffWrite(t *testing.T) {
	s := sim.New(t, 1, func(c *sim.Setup) {
		*c = sim.Setup{Nodes: 3, Replicas: 1, Length: time.Second,
			Faults: simnet.Faults{Delay: 200 * time.Microsecond}}
	})
	s.Net.Run(5 * time.Second)
	owners, others := s.Owners("k")
	context := version.EncodeContext(nil, 0, sim.ClusterID, []byte("k"))
	write := func(value string) {
		t.Helper()
		op := wire.Op{Kind: wire.KindWrite, Key: []byte("k"), Value: []byte(value), HasContext: true,
			Context: context, Sloppy: true}
		if _, err := s.Call(others[0], &op); err != nil {
			t.Fatal(err)
		}
	}
	for _, value := range []string{"first", "second"} {
		owners[0].Crash()
		s.RunFor(20 * time.Second)
		write(value)
		owners[0].Start()
		s.RunFor(20 * time.Second)
		if others[0].Has("k") {
			t.Fatal("the write was not handed off")
		}
	}
	v, err := s.Get(owners[0], "k", ring.One)
	if err != nil || len(v.Values) != 2 {
		t.Errorf("of two concurrent writes, %q is left, %v", v.Values, err)
	}
}

// Owners store no new hints for a node that has been down for longer than HintAge.
func TestNoHintsAreStoredAfterHintWindow(t *testing.T) {
	s := sim.QuietCluster(t, 3, env.Switches{Trees: true})
	unreachable := s.Nodes[2]
	unreachable.Crash()
	for i, want := range []int{1, 1} {
		if _, err := s.Put(s.Nodes[0], fmt.Sprint("k", i), "v", ring.Quorum, false); err != nil {
			t.Fatal(err)
		}
		s.RunFor(5 * time.Second)
		if n := s.Nodes[0].Replica.Hints().Of(unreachable.ID.Number()); n != want {
			t.Errorf("write %d: %d hints, not %d", i, n, want)
		}
		s.Nodes[0].Configure(func(c *env.Config) { c.HintAge = time.Second }) // as if three hours had passed
	}
}
