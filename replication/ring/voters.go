package ring

import (
	"cmp"
	"slices"
)

// WantedVoters returns which members should vote on the topology, by name, given those that do:
// one, or three from three members on, or five from seven on, in different zones if possible. Who
// votes goes on to unless it leaves, was given up, has long been down while another could vote, or
// shares a zone where another would not. Only who owns a partition begins to vote: it has shown
// that it works. Of more voters than are wanted those stay that are up. There are never two or
// four, of whom more can fail than of one or three.
func WantedVoters(t *Topology, now []NodeID, alive, downLong func(NodeID) bool) []NodeID {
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
		if slices.Contains(now, m.ID) || owners[m.ID] && alive(m.ID) {
			candidates = append(candidates, m)
		}
	}
	if len(candidates) == 0 {
		return now
	}
	want := voterCount(full)
	feasible := (len(candidates) - 1) | 1
	if feasible < min(want, len(now)) {
		return now // who leaves votes until another one can: of fewer voters more can fail
	}
	want = min(want, feasible)
	var voters []NodeID
	voting := map[string]int{} // by zone
	rank := func(is bool) int {
		if is {
			return 0
		}
		return 1
	}
	for len(voters) < want && len(candidates) > 0 {
		best := slices.MinFunc(candidates, func(a, b Member) int {
			return cmp.Or(
				cmp.Compare(rank(!downLong(a.ID)), rank(!downLong(b.ID))),
				cmp.Compare(voting[a.Zone], voting[b.Zone]),
				cmp.Compare(rank(slices.Contains(now, a.ID)), rank(slices.Contains(now, b.ID))),
				cmp.Compare(rank(alive(a.ID)), rank(alive(b.ID))),
				cmp.Compare(nameHash(a.ID), nameHash(b.ID)))
		})
		voters = append(voters, best.ID)
		voting[best.Zone]++
		candidates = slices.DeleteFunc(candidates, func(m Member) bool { return m.ID == best.ID })
	}
	slices.Sort(voters)
	return voters
}

// voterCount returns how many voters a cluster with so many full members has.
func voterCount(full int) int {
	switch {
	case full >= 7:
		return 5
	case full >= 3:
		return 3
	}
	return 1
}
