package ring

import (
	"errors"
	"fmt"
	"math"
	"math/rand/v2"
	"reflect"
	"slices"
	"testing"

	"kvd/cmd/kvprove/testform"
)

// reassign calls Placement.reassign, and checks that the result is as balanced as a placement from scratch
// and that moved is the number of new owners.
func reassign(t *testing.T, p *Placement, members []Member, n int) (*Placement, int) {
	t.Helper()
	before := p.owners
	next, moved, err := p.reassign(p.Epoch+1, members, n)
	if err != nil {
		t.Fatalf("%d to %d members, N = %d to %d: %v", len(p.Members), len(members), p.N, n, err)
	}
	if !reflect.DeepEqual(p.owners, before) {
		t.Fatal("Reassign changed the placement before")
	}
	checkPlacement(t, next)
	count := 0
	for part := range Partition(Partitions) {
		for _, id := range next.Owners(part) {
			if !slices.Contains(p.Owners(part), id) {
				count++
			}
		}
	}
	if count != moved {
		t.Fatalf("%d replicas moved, said to be %d", count, moved)
	}
	scratch, err := NewPlacement(next.Epoch, members, n)
	if err != nil {
		t.Fatal(err)
	}
	got, _ := tally(next)
	want, _ := tally(scratch)
	for _, m := range members {
		if got[m.ID] != want[m.ID] {
			t.Errorf("%s has %d replicas, %d from scratch", m.ID, got[m.ID], want[m.ID])
		}
	}
	return next, moved
}

// mustMove returns a lower bound on the replicas that must move: the total increase in the members'
// replica counts.
func mustMove(before, after *Placement) int {
	had, _ := tally(before)
	have, _ := tally(after)
	need := 0
	for id, n := range have {
		need += max(0, n-had[id])
	}
	return need
}

// minMoves returns the minimum number of replicas that must move to reach the replica counts of
// after within the zone bounds. It computes a minimum-cost flow from partitions through zones to
// members. Each distinct set of previous owners is one vertex, so it is feasible only for small
// clusters.
func minMoves(before, after *Placement) int {
	s := computeShares(after.Members, after.N)
	kinds := map[string]int{}
	kindOwners := map[string][]NodeID{}
	for part := range Partition(Partitions) {
		owners := slices.Clone(before.Owners(part))
		slices.Sort(owners)
		kinds[fmt.Sprint(owners)]++
		kindOwners[fmt.Sprint(owners)] = owners
	}
	var f flow
	source, sink := f.vertex(), f.vertex()
	members := make([]int, len(after.Members))
	for i := range members {
		members[i] = f.vertex()
		f.arc(members[i], sink, s.replicas[i], 0)
	}
	const binding = 1000 // cheaper than any detour: lower bounds are met first
	for kind, parts := range kinds {
		from := f.vertex()
		f.arc(source, from, parts*after.N, 0)
		for zone := range s.lower {
			in := f.vertex()
			f.arc(from, in, parts*s.lower[zone], -binding)
			f.arc(from, in, parts*(s.upper[zone]-s.lower[zone]), 0)
			for i, m := range after.Members {
				if s.zoneOf[i] != zone {
					continue
				}
				cost := 1
				if slices.Contains(kindOwners[kind], m.ID) {
					cost = 0
				}
				f.arc(in, members[i], parts, cost)
			}
		}
	}
	amount, cost := f.cheapest(source, sink)
	if amount != Partitions*after.N {
		return -1
	}
	for zone := range s.lower {
		cost += binding * Partitions * s.lower[zone]
	}
	return cost
}

// flow is a flow network. Arcs 2i and 2i+1 are each other's reverse.
type flow struct {
	out                [][]int
	to, capacity, cost []int
}

func (f *flow) vertex() int {
	f.out = append(f.out, nil)
	return len(f.out) - 1
}

func (f *flow) arc(from, to, space, cost int) {
	f.out[from] = append(f.out[from], len(f.to))
	f.out[to] = append(f.out[to], len(f.to)+1)
	f.to = append(f.to, to, from)
	f.capacity = append(f.capacity, space, 0)
	f.cost = append(f.cost, cost, -cost)
}

// cheapest computes a minimum-cost maximum flow by successive shortest paths (Bellman-Ford).
func (f *flow) cheapest(source, sink int) (amount, cost int) {
	for {
		dist, via := make([]int, len(f.out)), make([]int, len(f.out))
		queued := make([]bool, len(f.out))
		for v := range dist {
			dist[v] = math.MaxInt
		}
		dist[source] = 0
		for queue := []int{source}; len(queue) > 0; queue = queue[1:] {
			v := queue[0]
			queued[v] = false
			for _, arc := range f.out[v] {
				w := f.to[arc]
				if f.capacity[arc] == 0 || dist[v]+f.cost[arc] >= dist[w] {
					continue
				}
				dist[w], via[w] = dist[v]+f.cost[arc], arc
				if !queued[w] {
					queued[w] = true
					queue = append(queue, w)
				}
			}
		}
		if dist[sink] == math.MaxInt {
			return amount, cost
		}
		send := math.MaxInt
		for v := sink; v != source; v = f.to[via[v]^1] {
			send = min(send, f.capacity[via[v]])
		}
		for v := sink; v != source; v = f.to[via[v]^1] {
			f.capacity[via[v]] -= send
			f.capacity[via[v]^1] += send
		}
		amount, cost = amount+send, cost+send*dist[sink]
	}
}

// TestReassignMovesLittle adds and removes one member in clusters of various sizes. Unless zones
// interfere, exactly the minimum number of replicas moves.
func TestReassignMovesLittle(t *testing.T) {
	testform.Slow(t)
	if testing.Short() {
		t.Skip("too long for -short")
	}
	testform.SkipRace(t, "one goroutine")
	large := testform.Size([]int{99}, []int{99}, []int{99, 300, 500, 999, 1000})
	for _, size := range append([]int{3, 4, 5, 6, 7, 8, 9, 10, 11, 16, 30, 31}, large...) {
		for _, zones := range []int{1, 3, 7} {
			if zones > size {
				continue
			}
			p := mustPlace(t, someMembers(size, zones), 3)
			more, added := reassign(t, p, someMembers(size+1, zones), 3)
			if need := mustMove(p, more); added != need {
				t.Errorf("%d members in %d zones and one more: %d moved, %d must", size, zones, added, need)
			}
			less, removed := reassign(t, more, someMembers(size, zones), 3)
			need := mustMove(more, less)
			if removed*10 > need*12 || zones == 1 && removed != need {
				t.Errorf("%d members in %d zones without the last: %d moved, %d must", size+1, zones,
					removed, need)
			}
		}
	}
}

// TestReassignAgainstOptimum applies all kinds of changes to small clusters and compares the moves
// with the optimum, both for single changes and over a long series.
func TestReassignAgainstOptimum(t *testing.T) {
	testform.Slow(t)
	testform.SkipRace(t, "one goroutine")
	if testing.Short() {
		t.Skip("too long for -short")
	}
	all, minimum := 0, 0
	for seed := range uint64(60) {
		r := rand.New(rand.NewPCG(seed, 4))
		members := drawMembers(r, 3+r.IntN(5))
		n := 1 + r.IntN(3)
		p := mustPlace(t, members, n)
		for step := range 4 {
			members = slices.Clone(members)
			at := r.IntN(len(members))
			what := r.IntN(5)
			switch what {
			case 0, 1:
				members = append(members, Member{ID: NodeID(fmt.Sprintf("new%d", step)),
					Zone: fmt.Sprintf("z%d", r.IntN(4)), Weight: 1 + r.IntN(3)})
			case 2:
				if len(members) > n {
					members = slices.Delete(members, at, at+1)
				}
			case 3:
				members[at].Weight = 1 + r.IntN(5)
			case 4:
				n = 1 + r.IntN(min(len(members), 4))
			}
			next, moved := reassign(t, p, members, n)
			optimum := minMoves(p, next)
			if optimum < mustMove(p, next) || moved < optimum || moved*10 > optimum*12+10 {
				t.Errorf("seed %d, step %d (%d): %d moved, %d must: %v to %v, N = %d to %d", seed,
					step, what, moved, optimum, p.Members, members, p.N, n)
			}
			all, minimum = all+moved, minimum+optimum
			p = next
		}
	}
	t.Logf("%d moved where %d must", all, minimum)
	if all*100 > minimum*102 {
		t.Errorf("%d moved where %d must", all, minimum)
	}
}

// TestReassignZones assigns zones to existing members, and adds and removes zones.
func TestReassignZones(t *testing.T) {
	p := mustPlace(t, someMembers(12, 1), 3)
	for _, zones := range []int{3, 2, 4, 12, 1} {
		next, moved := reassign(t, p, someMembers(12, zones), 3)
		t.Logf("%d zones: %d of %d moved", zones, moved, 3*Partitions)
		p = next
	}
}

func TestReassignNothing(t *testing.T) {
	for _, size := range []int{1, 3, 10, 100} {
		p := mustPlace(t, someMembers(size, 2, 1, 2), min(size, 3))
		next, moved := reassign(t, p, p.Members, p.N)
		if moved != 0 || !reflect.DeepEqual(next.owners, p.owners) {
			t.Errorf("%d members, nothing changed: %d moved", size, moved)
		}
		if next.Digest() == p.Digest() {
			t.Error("two epochs, one digest")
		}
	}
}

// The first owner of a partition changes only if the balance requires it.
func TestReassignKeepsFirstOwners(t *testing.T) {
	p := mustPlace(t, someMembers(9, 3), 3)
	next, _ := reassign(t, p, someMembers(10, 3), 3)
	changed := 0
	for part := range Partition(Partitions) {
		if p.Owners(part)[0] != next.Owners(part)[0] {
			changed++
		}
	}
	if changed > 160 { // the new member is first owner of 102; some first owners lost their replica
		t.Errorf("%d first places changed", changed)
	}
}

func TestReassignDeterministic(t *testing.T) {
	p := mustPlace(t, someMembers(9, 3), 3)
	members := someMembers(11, 4, 1, 2)
	want, _ := reassign(t, p, members, 2)
	slices.Reverse(members)
	got, _ := reassign(t, p, members, 2)
	if want.Digest() != got.Digest() {
		t.Error("the same change, another placement")
	}
	const golden = 0x9effac70f4f4170b
	if got.Digest() != golden {
		t.Errorf("digest %#x, want %#x", got.Digest(), uint64(golden))
	}
}

func TestReassignRefuses(t *testing.T) {
	p := mustPlace(t, someMembers(3, 1), 3)
	for name, c := range map[string]struct {
		epoch uint64
		n     int
	}{
		"the same epoch": {1, 3}, "an epoch before": {0, 3}, "too many replicas": {2, 4},
	} {
		next, _, err := p.reassign(c.epoch, p.Members, c.n)
		var typed *PlacementError
		if next != nil || !errors.As(err, &typed) {
			t.Errorf("%s: %v", name, err)
		}
	}
}
