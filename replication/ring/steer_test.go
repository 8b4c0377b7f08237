package ring

import (
	"fmt"
	"reflect"
	"slices"
	"strings"
	"testing"
)

// TestSteerWaits follows the move of one partition, and checks the reason reported at each wait.
func TestSteerWaits(t *testing.T) {
	topo := bootstrapped(t, 3)
	topo.Parts[5] = Ownership{Since: 1, From: []NodeID{"n1", "n2"}, To: []NodeID{"n2", "n3"}, Phase: Planned}
	alive, covered, stored, dropped, faulty := false, false, uint64(0), false, NodeID("")
	v := idealView(nil)
	v.Alive = func(id NodeID) bool { return alive || id != "n3" }
	v.Covered = func(Partition, NodeID, NodeID) bool { return covered }
	v.Faulty = func(Partition, NodeID) NodeID { return faulty }
	v.Stored = func(NodeID) uint64 { return stored }
	v.Dropped = func(Partition, NodeID) bool { return dropped }
	for _, step := range []struct {
		waits string
		do    func()
		phase Phase
	}{
		{"partition 5 waits for n3, which is down", func() { alive = true }, Copying},
		{"before n3 can receive partition 5, n1 has to store the new topology", func() { stored = 1 << 60 }, Copying},
		{"n3 has yet to receive partition 5", func() { covered, stored = true, 0 }, Switching},
		{"n1 has yet to store the topology that reassigns partition 5", func() { stored = 1 << 60 }, Rest},
		{"n1 has yet to delete its old replica of partition 5", func() { dropped = true }, Rest},
	} {
		if step.phase == Switching {
			faulty = "n2"
			if _, why := Steer(topo, v); !strings.Contains(why, "because of storage errors on n2") {
				t.Errorf("a store fails: %q", why)
			}
			faulty = ""
		}
		next, why := Steer(topo, v)
		if next != nil || why != step.waits {
			t.Fatalf("%+v, %q, want %q", next, why, step.waits)
		}
		if step.do(); step.phase == topo.Parts[5].Phase && step.phase == Copying {
			continue
		}
		if next, _ = Steer(topo, v); next == nil || next.Parts[5].Phase != step.phase {
			t.Fatalf("after %q: %+v", step.waits, next)
		}
		checkFollows(t, topo, next)
		topo = next
	}
	if next, why := Steer(topo, v); next != nil || why != "" {
		t.Errorf("at rest: %+v, %q", next, why)
	}
	if topo = must(t, topo, Change{Do: Pause}); topo.Epoch == topo.Version {
		t.Error("a pause changes what nodes act on")
	}
	if next, why := Steer(topo, v); next != nil || why != "" {
		t.Errorf("paused at rest: %+v, %q", next, why)
	}
	if next, why := Steer(must(t, topo, joining(4)), v); next != nil || why != "rebalancing is paused" {
		t.Errorf("paused: %+v, %q", next, why)
	}
}

// Gossip keeps a node behind a broken link alive, so a wait for it must not call it down.
func TestSteerNamesABrokenLink(t *testing.T) {
	topo := bootstrapped(t, 4)
	topo.Parts[0] = Ownership{Since: 1, From: []NodeID{"n1", "n2", "n3"}, To: []NodeID{"n2", "n3", "n4"},
		Phase: Planned}
	v := idealView(nil)
	v.Self, v.Alive = "n1", func(id NodeID) bool { return id != "n4" }
	if _, why := Steer(topo, v); why != "partition 0 waits for n4, which cannot be reached from n1" {
		t.Errorf("%q", why)
	}
}

// A move is suspended if an incoming and a remaining owner are down, while the old owners still
// have a majority.
func TestSteerSuspendsMoveThatBlocksWrites(t *testing.T) {
	topo := bootstrapped(t, 4)
	topo.Parts[0] = Ownership{Since: 1, From: []NodeID{"n1", "n2", "n3"}, To: []NodeID{"n2", "n3", "n4"},
		Phase: Copying}
	v := idealView(map[NodeID]bool{"n4": true})
	if next, why := Steer(topo, v); next != nil || why != "n4 has yet to receive partition 0, but is down" {
		t.Errorf("%+v, %q", next, why)
	}
	next, _ := Steer(topo, idealView(map[NodeID]bool{"n4": true, "n3": true}))
	if next == nil || next.Parts[0].Phase != Planned || !slices.Equal(next.Parts[0].Left, []NodeID{"n4"}) {
		t.Fatalf("%+v", next)
	}
	topo, _ = steerUntilIdle(t, next, idealView(nil))
	if !slices.Equal(topo.Parts[0].From, []NodeID{"n2", "n3", "n4"}) {
		t.Errorf("%+v", topo.Parts[0])
	}
}

// Large partitions move two at a time into and out of each node, and small ones all at once.
// Partitions that have lost a replica go first.
func TestConcurrentMoveLimits(t *testing.T) {
	topo := must(t, bootstrapped(t, 5), Change{Do: Remove, Node: "n1", Dead: true})
	topo = must(t, topo, joining(6))
	for size, maximum := range map[int64]int{-1: 2, 1 << 30: 2, 100 << 20: 2, 50 << 20: 5, 0: Partitions} {
		v := idealView(map[NodeID]bool{"n1": true})
		v.Bytes = func(Partition) int64 { return size }
		next, _ := Steer(topo, v) // n6 gets a share
		next, _ = Steer(next, v)
		into, copying := map[NodeID]int{}, 0
		for part, o := range next.Parts {
			for _, id := range without(o.To, o.From) {
				if o.Phase == Copying {
					into[id]++
				}
			}
			if o.Phase == Copying {
				copying++
			}
			if o.Phase == Copying && size > 0 && !slices.Contains(o.From, "n1") {
				t.Errorf("partition %d moves before those that have lost a copy", part)
			}
		}
		for id, n := range into {
			if n > maximum {
				t.Errorf("size %d: %d partitions go to %s at once", size, n, id)
			}
		}
		if copying < min(maximum, 8) {
			t.Errorf("size %d: only %d partitions move", size, copying)
		}
	}
}

// A leaving member is removed only once it has stored that state, has no pending hints, and is not
// a voter.
func TestLeavingWaits(t *testing.T) {
	topo := must(t, bootstrapped(t, 4), Change{Do: Remove, Node: "n4"})
	v := idealView(nil)
	var votes, hints, knows bool
	v.Votes = func(id NodeID) bool { return !votes && id == "n4" }
	v.KeepsHints = func(NodeID) bool { return !hints }
	v.Stored = func(id NodeID) uint64 {
		if id == "n4" && !knows {
			return 0
		}
		return 1 << 60
	}
	knows = true
	topo, _ = steerUntilIdle(t, topo, v)
	knows = false
	var why string
	for _, step := range []struct {
		may  *bool
		want string
	}{{&votes, "n4 cannot leave until another node"}, {&knows, "n4 has yet to store the topology that decommissions"},
		{&hints, "n4 has yet to deliver"}} {
		if topo, why = steerUntilIdle(t, topo, v); !strings.HasPrefix(why, step.want) {
			t.Errorf("%q, want %q", why, step.want)
		}
		*step.may = true
	}
	if topo, why = steerUntilIdle(t, topo, v); len(topo.Members) != 3 || why != "" {
		t.Errorf("%v, %q", topo.Members, why)
	}
}

// A replacement receives the partitions of the node that it replaces, except for rounding, and the
// other members keep theirs.
func TestReplace(t *testing.T) {
	for _, dead := range []bool{false, true} {
		topo := bootstrapped(t, 5)
		had := owned(topo)["n2"]
		c := joining(7)
		c.Do, c.Node, c.By, c.Dead = Replace, "n2", "n7", dead
		next := must(t, topo, c)
		p := PlanOf(topo, next, func(Partition) int64 { return 10 })
		if p.Nodes["n7"].In < had-1 || p.Copies > had+1 || p.Bytes != int64(p.Copies)*10 || p.Lost > 0 {
			t.Errorf("%d partitions were on n2: %+v", had, p)
		}
		topo, _ = steerUntilIdle(t, next, idealView(map[NodeID]bool{"n2": dead}))
		if _, isMember := topo.member("n2"); isMember {
			t.Error("n2 is still a member")
		}
		checkSettled(t, topo)
	}
}

func TestPlan(t *testing.T) {
	size := func(part Partition) int64 { return 1 - 2*int64(part%2) } // half of the sizes are unknown
	topo := bootstrapped(t, 3)
	next := must(t, topo, joining(4))
	want := Plan{Basis: topo.basis(), Partitions: 768, Copies: 768, Nodes: map[NodeID]Flow{"n4": {In: 768}}}
	got := PlanOf(topo, next, size)
	for _, id := range []NodeID{"n1", "n2", "n3"} {
		want.Nodes[id] = Flow{Out: 256, BytesOut: got.Nodes[id].BytesOut}
	}
	n4 := got.Nodes["n4"]
	want.Bytes, want.Nodes["n4"] = n4.BytesIn, Flow{In: 768, BytesIn: n4.BytesIn}
	if !reflect.DeepEqual(got, want) || n4.BytesIn < 300 || n4.BytesIn > 468 {
		t.Errorf("%+v, want %+v", got, want)
	}
	if next, _ = Steer(next, idealView(nil)); next.Progress(size) != (Progress{768, 768, n4.BytesIn}) {
		t.Errorf("%+v", next.Progress(size))
	}
	zone := "b"
	topo = must(t, topo, Change{Do: Set, Node: "n2", Zone: &zone})
	if p := PlanOf(topo, topo, size); p.Crowded != Partitions || p.Partitions != 0 {
		t.Errorf("three copies in two zones: %+v", p)
	}
	// n4 has 768 of the 3,072 replicas. With one of three replicas lost, another failure blocks
	// writes.
	topo = bootstrapped(t, 4)
	after := must(t, topo, Change{Do: Remove, Node: "n4", Dead: true})
	if p := PlanOf(topo, after, size); p.Fragile != 768 || p.Lost != 0 {
		t.Errorf("%+v", p)
	}
	one := bootstrapped(t, 1)
	one = must(t, must(t, one, joining(2)), Change{Do: Set, Node: "n2", Weight: 1})
	one, _ = steerUntilIdle(t, one, idealView(nil))
	after = must(t, one, Change{Do: Remove, Node: "n1", Dead: true, AcceptLoss: true})
	if p := PlanOf(one, after, size); p.Lost != Partitions || p.Fragile != Partitions {
		t.Errorf("%+v", p)
	}
}

func TestWantedVoters(t *testing.T) {
	none := func(NodeID) bool { return false }
	all := func(NodeID) bool { return true }
	for n, want := range map[int]int{1: 1, 2: 1, 3: 3, 6: 3, 7: 5, 9: 5} {
		topo := bootstrapped(t, n)
		got := WantedVoters(topo, []NodeID{"n1"}, all, none)
		if len(got) != want || !slices.Contains(got, "n1") {
			t.Errorf("%d members: %v vote", n, got)
		}
		if again := WantedVoters(topo, got, none, none); !slices.Equal(again, got) {
			t.Errorf("%d members: after %v, %v", n, got, again)
		}
	}
	topo, now := bootstrapped(t, 5), []NodeID{"n1", "n2", "n3"}
	for why, c := range map[string]struct {
		change Change
		down   string
		want   string
	}{
		"n3 has long been down": {Change{Do: Resume}, "n3", "[n1 n2 n"},
		"n3 leaves":             {Change{Do: Remove, Node: "n3"}, "", "[n1 n2 n"},
		"n3 is given up":        {Change{Do: Remove, Node: "n3", Dead: true}, "", "[n1 n2 n"},
		"n4 and n5 are down":    {Change{Do: Resume}, "n3 n4 n5", "[n1 n2 n3]"},
		"n6 only joins":         {joining(6), "", "[n1 n2 n3]"},
	} {
		isDown := func(id NodeID) bool { return strings.Contains(c.down, string(id)) }
		got := WantedVoters(must(t, topo, c.change), now, func(id NodeID) bool { return !isDown(id) }, isDown)
		isSame := c.want == "[n1 n2 n3]"
		if len(got) != 3 || !strings.HasPrefix(fmt.Sprint(got), c.want) || slices.Contains(got, "n3") != isSame {
			t.Errorf("%s: %v", why, got)
		}
	}
	// A voter is draining, and the member that could replace it is briefly unresponsive.
	four, three := bootstrapped(t, 4), []NodeID{"n1", "n2", "n4"}
	four.Members[0].State = Draining
	isHeard := func(id NodeID) bool { return id != "n3" }
	if got := WantedVoters(four, three, isHeard, none); !slices.Equal(got, three) {
		t.Errorf("n1 drains while n3 is silent: %v", got)
	}
	// The voters drop from three to one. That must not be a node that is down, since it may never
	// return.
	for _, down := range []NodeID{"n1", "n2"} {
		isUp := func(id NodeID) bool { return id != down }
		two := must(t, bootstrapped(t, 3), Change{Do: Replicas, Replicas: 2})
		two = must(t, two, Change{Do: Drain, Node: "n3"})
		if got := WantedVoters(two, now, isUp, none); len(got) != 1 || got[0] == down {
			t.Errorf("n3 drains while %s is down: %v", down, got)
		}
	}
	for i := range topo.Members {
		topo.Members[i].Zone = []string{"a", "a", "b", "b", "c"}[i]
	}
	if got := WantedVoters(topo, now, all, none); fmt.Sprint(got) != "[n1 n3 n5]" && fmt.Sprint(got) != "[n2 n3 n5]" {
		t.Errorf("zones a a b b c: %v", got)
	}
	// The only owner is replaced by a node that has no data yet.
	c := joining(2)
	c.Do, c.Node, c.By = Replace, "n1", "n2"
	single := must(t, bootstrapped(t, 1), c)
	if got := WantedVoters(single, []NodeID{"n1"}, all, none); !slices.Equal(got, []NodeID{"n1"}) {
		t.Errorf("n2 takes over from n1: %v", got)
	}
}
