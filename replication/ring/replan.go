package ring

import "slices"

// replan recomputes the owners of all partitions, and plans the necessary moves. The result is as
// balanced as a placement from scratch, and copies close to the minimum. If one member replaces
// another, the arguments name the two, and the successor inherits the replicas before balancing.
// Otherwise both are empty.
//
// Moves in progress continue unchanged. If one of them does not lead to the computed owners, replan
// sets the field Replan, so that [Steer] plans again after they have finished. [Ownership] and
// [Phase] describe a move: From has the old owners, To the new ones, and Left those that have yet
// to delete their data.
func (t *Topology) replan(replaced, successor NodeID) error {
	before := func(part Partition) []NodeID {
		owners := t.Parts[part].committedOwners()
		if at := slices.Index(owners, replaced); at >= 0 && !slices.Contains(owners, successor) {
			owners = slices.Clone(owners)
			owners[at] = successor
		}
		return owners
	}

	members, n := t.dataMembers(before)
	if t.ignoresZones() {
		for i := range members {
			members[i].Zone = ""
		}
	}

	placement, err := newUnassigned(t.Epoch, members, n)
	if err == nil {
		err = placement.assignFrom(before)
	}
	if err != nil {
		return err
	}

	t.Replan = false
	for part := range t.Parts {
		o := &t.Parts[part]
		owners := placement.owners[part]
		switch {
		case o.Moving():
			t.Replan = t.Replan || !slices.Equal(o.To, owners)
		case len(owners) == len(o.From) && len(without(owners, o.From)) == 0:
			// The owners stay the same, so no data moves. A planned move is dropped, and a new
			// preference order applies at once.
			if o.Phase != Rest || !slices.Equal(o.From, owners) {
				*o = Ownership{Since: t.Epoch, From: owners, Left: o.Left}
			}
		case !slices.Equal(o.To, owners):
			*o = Ownership{Since: t.Epoch, From: o.From, To: owners, Phase: Planned, Left: o.Left}
		}
	}

	return nil
}

// ignoresZones reports whether the placement must ignore zones, because they are still being
// introduced. That is so while some member in the state [Full] (one that owns its share of the
// partitions) lacks a zone, and the owners are not spread over the zones yet. If the members
// without a zone counted as one zone, the first or the last member to get a zone would receive a
// replica of every partition.
//
// They do count as one zone where the owners are already spread accordingly, so that a cluster does
// not lose that protection when a member without a zone joins.
func (t *Topology) ignoresZones() bool {
	lacksZone := func(m Member) bool { return m.State == Full && m.Zone == "" }
	if !slices.ContainsFunc(t.Members, lacksZone) {
		return false
	}

	// The owners are spread if they use several zones, and each partition uses as many as it can.
	var all []NodeID
	for part := range t.Parts {
		all = append(all, t.Parts[part].target()...)
	}
	zones := t.zonesOf(all)
	return zones < 2 || slices.ContainsFunc(t.Parts[:], func(o Ownership) bool {
		return t.zonesOf(o.target()) < min(zones, len(o.target()))
	})
}

// dataMembers returns the members that receive partitions, and the effective replication factor.
// A full member is one in the state [Full].
//
// With fewer full members than Replicas, the factor is the largest odd number that fits, because an
// even number tolerates no more failures and needs a larger majority. However, it is never lowered
// below the number of replicas that exist on full members. With a single replica, the data stays on
// the members that have it, and the others are standby nodes, which own no partition.
func (t *Topology) dataMembers(owners func(Partition) []NodeID) (members []Member, n int) {
	for _, m := range t.Members {
		if m.State == Full {
			members = append(members, m)
		}
	}

	if len(members) >= t.Replicas {
		return members, t.Replicas
	}

	n = (len(members) - 1) | 1 // round down to an odd number
	holds := map[NodeID]bool{}
	for part := range Partition(Partitions) {
		copies := 0
		for _, id := range owners(part) {
			if at, ok := t.member(id); ok && t.Members[at].State == Full {
				copies++
				holds[id] = true
			}
		}
		n = max(n, copies)
	}

	if n == 1 && len(holds) > 0 {
		members = slices.DeleteFunc(members, func(m Member) bool { return !holds[m.ID] })
	}
	return members, n
}

// cancelInvalidMoves cancels the moves in phase Copying whose new owners include a member that is
// no longer Full.
func (t *Topology) cancelInvalidMoves() {
	for part := range t.Parts {
		o := &t.Parts[part]
		isInvalid := slices.ContainsFunc(o.To, func(id NodeID) bool {
			at, _ := t.member(id)
			return t.Members[at].State != Full
		})
		if o.Phase == Copying && isInvalid {
			t.cancelMove(o)
		}
	}
}

// cancelMove cancels a move that has not reached Switching. Incoming owners that may have received
// data are listed in Left, so that they delete it.
func (t *Topology) cancelMove(o *Ownership) {
	left := o.Left
	if o.Phase == Copying {
		left = t.notLost(without(o.To, o.From))
	}
	*o = Ownership{Since: t.Epoch, From: o.From, Left: left}
}
