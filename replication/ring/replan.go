package ring

import "slices"

// replan chooses the owners of all partitions anew: as balanced as from scratch, with as little to
// copy as that allows. What is being copied already goes on; where that does not lead to the owners
// that are chosen, Replan says so, and it is done again at the end. The places of old, if that is
// one, go to by.
func (t *Topology) replan(old, by NodeID) error {
	before := func(part Partition) []NodeID {
		owners := t.Parts[part].committedOwners()
		if at := slices.Index(owners, old); at >= 0 && !slices.Contains(owners, by) {
			owners = slices.Clone(owners)
			owners[at] = by
		}
		return owners
	}
	members, n := t.dataMembers(before)
	place, err := newUnassigned(t.Epoch, members, n)
	if err == nil {
		err = place.assignFrom(before)
	}
	if err != nil {
		return err
	}
	t.Replan = false
	for part := range t.Parts {
		o, owners := &t.Parts[part], place.owners[part]
		switch {
		case o.Moving():
			t.Replan = t.Replan || !slices.Equal(o.To, owners)
		case len(owners) == len(o.From) && len(without(owners, o.From)) == 0:
			if o.Phase != Rest || !slices.Equal(o.From, owners) {
				*o = Ownership{Since: t.Epoch, From: owners, Left: o.Left}
			}
		case !slices.Equal(o.To, owners):
			*o = Ownership{Since: t.Epoch, From: o.From, To: owners, Phase: Planned, Left: o.Left}
		}
	}
	return nil
}

// dataMembers returns the members that partitions are shared out to, and how many copies each has.
//
// With fewer members than copies wanted there are as many copies as tolerate a failure best, an odd
// number: of two copies a majority is both, so the second would only add a node that may fail. But
// no copy that exists is given up for that. As long as there is a single one it stays where it is.
func (t *Topology) dataMembers(owners func(Partition) []NodeID) (members []Member, n int) {
	for _, m := range t.Members {
		if m.State == Full {
			members = append(members, m)
		}
	}
	if len(members) >= t.Replicas {
		return members, t.Replicas
	}
	n = (len(members) - 1) | 1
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

// cancelInvalidMoves takes back what is being copied where a member is among the owners that is to hold
// nothing any more.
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

// cancelMove ends a move that has not switched over. Who was to come drops what it has.
func (t *Topology) cancelMove(o *Ownership) {
	left := o.Left
	if o.Phase == Copying {
		left = t.notLost(without(o.To, o.From))
	}
	*o = Ownership{Since: t.Epoch, From: o.From, Left: left}
}
