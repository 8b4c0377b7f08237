package ring

import (
	"cmp"
	"slices"
)

// WantedVoters returns the members that should be the voters, which agree on each new topology,
// given the current voters. It selects one voter, three if at least three members are [Full], or
// five if at least seven are, from different zones if possible. It does not select two or four,
// which would tolerate no more failures than one or three.
//
// A current voter is kept unless it is no longer a full member, has been down for a long time while
// another member could vote, or shares a zone that another candidate would not. A new voter must be
// alive and own a partition, which shows that it works. When the number of voters decreases, those
// that are up are preferred.
func WantedVoters(t *Topology, current []NodeID, alive, downLong func(NodeID) bool) []NodeID {
	owners := map[NodeID]bool{}
	for part := range t.Parts {
		for _, id := range t.Parts[part].Readers() {
			owners[id] = true
		}
	}

	full := 0
	var candidates []Member
	for _, m := range t.Members {
		if m.State != Full {
			continue
		}
		full++
		if slices.Contains(current, m.ID) || (owners[m.ID] && alive(m.ID)) {
			candidates = append(candidates, m)
		}
	}

	if len(candidates) == 0 {
		return current
	}

	want := voterCount(full)
	feasible := (len(candidates) - 1) | 1 // round down to an odd number
	if feasible < min(want, len(current)) {
		// Keep a departing voter until it can be replaced, to preserve fault tolerance.
		return current
	}
	want = min(want, feasible)

	// Choose one voter at a time, because each choice makes its zone less attractive.
	var voters []NodeID
	votersInZone := map[string]int{}
	trueFirst := func(b bool) int {
		if b {
			return 0
		}
		return 1
	}
	isVoter := func(id NodeID) bool { return slices.Contains(current, id) }
	for len(voters) < want && len(candidates) > 0 {
		best := slices.MinFunc(candidates, func(a, b Member) int {
			return cmp.Or(
				cmp.Compare(trueFirst(!downLong(a.ID)), trueFirst(!downLong(b.ID))),
				cmp.Compare(votersInZone[a.Zone], votersInZone[b.Zone]),
				cmp.Compare(trueFirst(isVoter(a.ID)), trueFirst(isVoter(b.ID))),
				cmp.Compare(trueFirst(alive(a.ID)), trueFirst(alive(b.ID))),
				cmp.Compare(nameHash(a.ID), nameHash(b.ID)))
		})
		voters = append(voters, best.ID)
		votersInZone[best.Zone]++
		candidates = slices.DeleteFunc(candidates, func(m Member) bool { return m.ID == best.ID })
	}
	slices.Sort(voters)
	return voters
}

// voterCount returns the target number of voters for a number of full members.
func voterCount(full int) int {
	switch {
	case full >= 7:
		return 5
	case full >= 3:
		return 3
	}
	return 1
}
