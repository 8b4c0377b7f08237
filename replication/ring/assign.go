package ring

import (
	"cmp"
	"fmt"
	"math/bits"
	"slices"
)

// assignment is the working state of the placement algorithm. Members are identified by their index
// in the list that is sorted by ID. A partition has n slots, each of which holds one replica.
//
// An assignment starts empty or with the owners of an earlier placement. solve then fills all slots
// and gives each member exactly its share, which is the number of replicas that computeShares has
// allotted to it. A member above its share has a surplus, and one below it has a deficit. Every
// step respects the zone bounds, which limit the replicas of a partition in each zone; see shares.
//
// In the methods, x is a member that gives up a slot, and y is a member that takes one.
type assignment struct {
	*shares
	n int

	owners       [Partitions][]int
	first        [Partitions]int   // first owner in preference order, or noMember
	holds        []PartitionSet    // partitions of each member
	initial      []PartitionSet    // holds at the start of solve
	replicaCount []int             // number of replicas on each member
	zoneCount    []int             // number of replicas in each zone
	inZone       [Partitions][]int // number of the partition's replicas in each zone
	extra        [Partitions]int   // replicas beyond the lower bounds of the zones
	firstCount   []int             // number of partitions whose first owner each member is
}

const noMember = -1

// PartitionSet is a bit set of partitions.
type PartitionSet [Partitions / 64]uint64

// Has reports whether a partition is in the set.
func (s *PartitionSet) Has(part int) bool { return s[part/64]>>(part%64)&1 != 0 }

// Flip adds a partition if it is absent, and removes it otherwise.
func (s *PartitionSet) Flip(part int) { s[part/64] ^= 1 << (part % 64) }

func (s *PartitionSet) subtract(o *PartitionSet) {
	for i := range s {
		s[i] &^= o[i]
	}
}

// each calls f for the partitions in the set, in ascending order, until f returns false.
func (s *PartitionSet) each(f func(part int) bool) {
	for i, word := range s {
		for ; word != 0; word &= word - 1 {
			if !f(i*64 + bits.TrailingZeros64(word)) {
				return
			}
		}
	}
}

// newAssignment returns an empty assignment of n replicas for each partition.
func newAssignment(members []Member, n int) *assignment {
	a := &assignment{shares: computeShares(members, n), n: n}
	a.holds = make([]PartitionSet, len(members))
	a.replicaCount = make([]int, len(members))
	a.firstCount = make([]int, len(members))
	zones := len(a.lower)
	a.zoneCount = make([]int, zones)
	counts := make([]int, Partitions*zones)
	for part := range Partitions {
		a.inZone[part] = counts[:zones:zones]
		counts = counts[zones:]
		a.first[part] = noMember
	}
	return a
}

// add makes member i an owner of a partition, and updates all counts. remove does the opposite.
func (a *assignment) add(part, i int) {
	zone := a.zoneOf[i]
	a.owners[part] = append(a.owners[part], i)
	a.holds[i].Flip(part)
	a.replicaCount[i]++
	a.zoneCount[zone]++
	a.inZone[part][zone]++
	if a.inZone[part][zone] > a.lower[zone] {
		a.extra[part]++
	}
}

func (a *assignment) remove(part, i int) {
	zone := a.zoneOf[i]
	at := slices.Index(a.owners[part], i)
	a.owners[part] = slices.Delete(a.owners[part], at, at+1)
	a.holds[i].Flip(part)
	a.replicaCount[i]--
	a.zoneCount[zone]--
	a.inZone[part][zone]--
	if a.inZone[part][zone] >= a.lower[zone] {
		a.extra[part]--
	}
}

// replace gives the slot of x to y. If x is noMember, y takes an empty slot.
func (a *assignment) replace(part, x, y int) {
	if x != noMember {
		a.remove(part, x)
	}
	a.add(part, y)
}

// fits reports whether y may take the slot of x, or an empty slot if x is noMember.
func (a *assignment) fits(part, x, y int) bool {
	return !a.holds[y].Has(part) && a.zoneAllows(part, x, a.zoneOf[y])
}

// zoneAllows reports whether the zone bounds allow a member of zone to take the slot of x, or an
// empty slot if x is noMember.
func (a *assignment) zoneAllows(part, x, zone int) bool {
	extra := a.extra[part]
	if x != noMember {
		oldZone := a.zoneOf[x]
		if oldZone == zone {
			return true
		}
		if a.inZone[part][oldZone] > a.lower[oldZone] {
			extra--
		}
	}

	// A zone may exceed its lower bound only while the partition has an extra replica to place.
	count := a.inZone[part][zone]
	return count < a.lower[zone] || (count < a.upper[zone] && extra < a.extras)
}

// surplus returns the number of replicas that a member has beyond its share. A negative surplus is
// a deficit.
func (a *assignment) surplus(i int) int { return a.replicaCount[i] - a.replicas[i] }

// solve completes and balances the assignment. It first fills empty slots with members that have a
// deficit, and then transfers replicas from members that have a surplus. It prefers direct
// transfers and paths that copy no additional data to arbitrary augmenting paths (see augment). For
// an empty assignment, the greedy choice of the zone and member with the largest deficit is
// sufficient (Gale, 1957).
func (a *assignment) solve() {
	a.initial = slices.Clone(a.holds)
	for part := range Partitions {
		a.evict(part)
	}

	// Fill the empty slots, in all partitions by the cheaper means first.
	for part := range Partitions {
		a.fill(part, func() bool { return a.augment(part, stepsFree) })
	}
	for part := range Partitions {
		a.fill(part, func() bool { return a.augment(part, stepsAny) })
	}

	// Remove the surpluses. Each loop repeats its method until that makes no more progress, and the
	// methods that copy less data come first.
	for a.augment(noMember, stepsBack) {
	}
	for a.transferSurplus() {
	}
	for a.augment(noMember, stepsFree) {
	}
	for a.augment(noMember, stepsAny) {
	}

	a.balanceFirsts()
}

// fill fills the empty slots of a partition. If no member with a deficit fits, it tries the
// function passed as its last argument, and stops if that fails too.
func (a *assignment) fill(part int, otherwise func() bool) {
	for len(a.owners[part]) < a.n {
		if y := a.neediest(part, noMember); y != noMember {
			a.add(part, y)
		} else if !otherwise() {
			return
		}
	}
}

// evict removes the replicas of a partition that violate the zone bounds, starting with the members
// that have the largest surplus. An earlier placement can violate the bounds if the zones or N have
// changed.
func (a *assignment) evict(part int) {
	// evictFrom removes one replica from a crowded zone, and reports whether there was one.
	evictFrom := func(isCrowded func(zone int) bool) bool {
		victim := noMember
		for _, i := range a.owners[part] {
			if isCrowded(a.zoneOf[i]) && (victim == noMember || a.surplus(i) > a.surplus(victim)) {
				victim = i
			}
		}
		if victim != noMember {
			a.remove(part, victim)
		}
		return victim != noMember
	}

	in := a.inZone[part]
	for evictFrom(func(zone int) bool { return in[zone] > a.upper[zone] }) {
	}
	for a.extra[part] > a.extras {
		evictFrom(func(zone int) bool { return in[zone] > a.lower[zone] })
	}
}

// neediest returns the best member with a deficit that may take the slot of x, or noMember.
func (a *assignment) neediest(part, x int) int {
	best := noMember
	for y := range a.replicaCount {
		if a.surplus(y) >= 0 || (best != noMember && !a.needier(part, y, best)) {
			continue
		}
		if a.fits(part, x, y) {
			best = y
		}
	}
	return best
}

// needier reports whether y is a better candidate for a partition than other. The criteria are, in
// order: a zone below its lower bound, the deficit of the zone, the deficit of the member, and the
// rendezvous hash.
func (a *assignment) needier(part, y, other int) bool {
	zone := a.zoneOf[y]
	otherZone := a.zoneOf[other]
	if zone != otherZone {
		isBelowBound := a.inZone[part][zone] < a.lower[zone]
		otherIsBelowBound := a.inZone[part][otherZone] < a.lower[otherZone]
		if isBelowBound != otherIsBelowBound {
			return isBelowBound
		}

		deficit := a.zoneReplicas[zone] - a.zoneCount[zone]
		otherDeficit := a.zoneReplicas[otherZone] - a.zoneCount[otherZone]
		if deficit != otherDeficit {
			return deficit > otherDeficit
		}
	}

	if surplus, otherSurplus := a.surplus(y), a.surplus(other); surplus != otherSurplus {
		return surplus < otherSurplus
	}
	return rendezvous(part, a.hashes[y]) > rendezvous(part, a.hashes[other])
}

// transferSurplus transfers replicas directly from members with a surplus to members with a
// deficit, and reports whether it transferred any.
func (a *assignment) transferSurplus() bool {
	transferred := false
	var givers []int
	for part := range Partitions {
		givers = givers[:0]
		for _, x := range a.owners[part] {
			if a.surplus(x) > 0 {
				givers = append(givers, x)
			}
		}

		// The member with the largest surplus gives first. The lowest rendezvous hash breaks a tie.
		slices.SortFunc(givers, func(x, y int) int {
			return cmp.Or(cmp.Compare(a.surplus(y), a.surplus(x)),
				cmp.Compare(rendezvous(part, a.hashes[x]), rendezvous(part, a.hashes[y])))
		})

		for _, x := range givers {
			if y := a.neediest(part, x); y != noMember {
				a.replace(part, x, y)
				transferred = true
			}
		}
	}

	return transferred
}

// steps restricts the transfers in an augmenting path by their cost. A replica has to be copied if
// a member ends up with a partition that it did not hold at the start of solve.
type steps int

const (
	stepsBack steps = iota // only return partitions to initial holders, which copies nothing
	stepsFree              // after the first step, only pass on partitions assigned by solve
	stepsAny               // every step may cost a copy
)

// augment gives one more replica to a member with a deficit along a shortest augmenting path, and
// reports whether it found a path. Each member on the path takes a partition from its predecessor
// and gives another to its successor. The path starts at an empty slot of part or, if part is
// noMember, at a member with a surplus. The shares are feasible, so a path with stepsAny exists
// until they are met.
//
// The steps of a path do not conflict. If two steps concern the same partition, a direct step from
// the first giver to the second taker would have been shorter. Since that step did not fit, the two
// steps are in different zones, and neither uses the capacity that the other needs.
func (a *assignment) augment(part int, steps steps) bool {
	// The search is breadth-first over the members. reachedBy records the step that led to each:
	// the partition that it would take, and the member that would give it up.
	type step struct{ part, from int }
	reachedBy := make([]step, len(a.replicaCount))
	unseen := make([][]int, len(a.zoneCount)) // members by zone
	var queue []int
	for x, zone := range a.zoneOf {
		if part == noMember && a.surplus(x) > 0 {
			reachedBy[x] = step{noMember, noMember}
			queue = append(queue, x)
		} else {
			unseen[zone] = append(unseen[zone], x)
		}
	}

	// visit moves the members that could take the slot of x in part from unseen to the queue. It
	// reports whether the search must continue.
	end := noMember // the first member reached that has a deficit
	visit := func(part, x int) bool {
		for zone, members := range unseen {
			if len(members) == 0 || !a.zoneAllows(part, x, zone) {
				continue
			}

			unseen[zone] = slices.DeleteFunc(members, func(y int) bool {
				if a.holds[y].Has(part) || (steps == stepsBack && !a.initial[y].Has(part)) {
					return false
				}
				reachedBy[y] = step{part, x}
				queue = append(queue, y)
				if a.surplus(y) < 0 && end == noMember {
					end = y
				}
				return true
			})
		}

		return end == noMember
	}

	if part != noMember {
		visit(part, noMember)
	}
	for at := 0; at < len(queue) && end == noMember; at++ {
		x := queue[at]
		parts := a.holds[x]
		if steps == stepsFree && reachedBy[x].part != noMember {
			parts.subtract(&a.initial[x])
		}
		parts.each(func(part int) bool { return visit(part, x) })
	}
	if end == noMember {
		return false
	}

	// Apply the steps, from the end of the path back to its start.
	for y := end; y != noMember && reachedBy[y].part != noMember; y = reachedBy[y].from {
		a.replace(reachedBy[y].part, reachedBy[y].from, y)
	}
	return true
}

// balanceFirsts selects the first owner of each partition among its owners. An existing first owner
// is kept unless the balance requires a change.
func (a *assignment) balanceFirsts() {
	// Keep the first owners that still own their partitions.
	for part, i := range a.first {
		if i == noMember || !a.holds[i].Has(part) {
			a.first[part] = noMember
		} else {
			a.firstCount[i]++
		}
	}

	// Give each other partition to the owner that is furthest below its share of first ownerships.
	for part := range a.first {
		if a.first[part] == noMember {
			i := slices.MinFunc(a.owners[part], func(x, y int) int {
				return cmp.Or(cmp.Compare(a.firstSurplus(x), a.firstSurplus(y)),
					cmp.Compare(rendezvous(part, a.hashes[y]), rendezvous(part, a.hashes[x])))
			})
			a.first[part] = i
			a.firstCount[i]++
		}
	}

	// Transfer first ownerships to the members that still have too few.
	for progressed := true; progressed; {
		progressed = false
		for y := range a.replicaCount {
			for a.firstSurplus(y) < 0 && a.takeFirst(y) {
				progressed = true
			}
		}
	}
}

func (a *assignment) firstSurplus(i int) int { return a.firstCount[i] - a.firsts[i] }

// takeFirst makes y the first owner of one more partition, and reports whether it could. It
// searches for a path to a member with a surplus of first ownerships, along which each member takes
// one from the next.
//
// No such member may be reachable, if the weights are disproportionate to what the zones allow or
// if the members share few partitions. The giver is then the reachable member with the weakest
// claim (see claims), provided that its claim is weaker than that of y.
func (a *assignment) takeFirst(y int) bool {
	// The search is breadth-first, from y. reachedBy records for each member the partition whose
	// first ownership it would pass on, and the member that would take it.
	type step struct{ part, to int }
	reachedBy := make([]step, len(a.replicaCount))
	seen := make([]bool, len(a.replicaCount))
	seen[y] = true
	queue := []int{y}
	giver := noMember
	hasWeakestClaim := func(x int) bool {
		if !a.weaker(x, a.firstCount[x], y, a.firstCount[y]) {
			return false
		}
		// weaker compares with the claim of its second member to one more first ownership. With the
		// count reduced by 1, that is the claim of giver to the last one that it has.
		return giver == noMember || a.weaker(x, a.firstCount[x], giver, a.firstCount[giver]-1)
	}

	for at := 0; at < len(queue) && (giver == noMember || a.firstSurplus(giver) <= 0); at++ {
		to := queue[at]
		a.holds[to].each(func(part int) bool {
			x := a.first[part]
			if seen[x] {
				return true
			}
			seen[x] = true
			reachedBy[x] = step{part, to}
			queue = append(queue, x)
			if a.firstSurplus(x) > 0 || hasWeakestClaim(x) {
				giver = x
			}
			return a.firstSurplus(x) <= 0
		})
	}

	if giver == noMember {
		return false
	}

	a.firstCount[y]++
	a.firstCount[giver]--
	for x := giver; x != y; x = reachedBy[x].to {
		a.first[reachedBy[x].part] = reachedBy[x].to
	}
	return true
}

// order returns the owners of a partition in preference order: the first owner, then the others by
// rendezvous hash, so that their order does not depend on earlier placements.
func (a *assignment) order(part int) []int {
	return slices.SortedFunc(slices.Values(a.owners[part]), func(x, y int) int {
		if x == a.first[part] {
			return -1
		}
		if y == a.first[part] {
			return 1
		}
		return cmp.Or(cmp.Compare(rendezvous(part, a.hashes[y]), rendezvous(part, a.hashes[x])),
			cmp.Compare(x, y))
	})
}

// validate returns the invariant that a solved assignment violates, or "" if there is none. A
// violation is a bug in solve.
func (a *assignment) validate() string {
	for part, owners := range a.owners {
		if len(owners) != a.n {
			return fmt.Sprintf("partition %d is on %d members, not %d", part, len(owners), a.n)
		}
		for zone, in := range a.inZone[part] {
			if in < a.lower[zone] || in > a.upper[zone] {
				return fmt.Sprintf("partition %d has %d replicas in one zone", part, in)
			}
		}
	}

	for i := range a.replicaCount {
		if a.surplus(i) != 0 {
			return fmt.Sprintf("a member has %d replicas, not %d", a.replicaCount[i], a.replicas[i])
		}
	}
	return ""
}
