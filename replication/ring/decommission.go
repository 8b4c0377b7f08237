package ring

import "slices"

// This file applies the changes that take data off a member: [Drain], [Remove] and [Replace]. Each
// sets the [MemberState] and plans the moves, which [Steer] then carries out. The methods modify t,
// which is the copy that [Topology.With] has made.

func (t *Topology) drain(c Change) error {
	m, err := t.findNotLost(c.Node)
	switch {
	case err != nil:
		return err
	case m.State == Joining || m.State == Draining: // it holds no data, or is already draining
		m.State = Draining
		return nil
	}
	return t.decommission(m, Draining, Change{})
}

func (t *Topology) remove(c Change) error {
	m, err := t.findMember(c.Node)
	switch {
	case err != nil:
		return err
	case c.Dead:
		c.By = "" // only a Replace has a successor
		return t.decommission(m, Lost, c)
	case m.State == Leaving || m.State == Lost: // its removal is already in progress
		return nil
	}
	return t.decommission(m, Leaving, Change{})
}

// replace gives the partitions of c.Node to c.By, which must hold no data and joins if it is not a
// member. c.By need not have been seen alive, because the moves wait for it.
func (t *Topology) replace(c Change) error {
	old, err := t.findMember(c.Node)
	switch {
	case err != nil:
		return err
	case c.By == c.Node || c.By == "":
		return refusef("specify the node that replaces %s", c.Node)
	case c.Addr != "" && c.Addr == old.Addr && !c.Dead && old.State != Lost:
		return refusef("%s is running at %s: stop it first, or give %s another address", c.Node,
			c.Addr, c.By)
	case old.State == Joining:
		return refusef("%s stores no data, so there is nothing to replace; remove it instead",
			c.Node)
	}

	if _, isMember := t.member(c.By); !isMember {
		if c.Dead && c.Addr == old.Addr {
			old.Addr = "" // the successor takes over the address
		}
		joinChange := c
		joinChange.Node = c.By
		if err := t.join(joinChange); err != nil {
			return err
		}
	}

	by, _ := t.findMember(c.By)
	if (by.State != Joining && by.State != Full) || t.holds(c.By) {
		return refusef("%s cannot replace %s: the replacement must be a node that stores no data "+
			"yet", c.By, c.Node)
	}

	old, _ = t.findMember(c.Node) // join may have inserted a member, which invalidates the pointer
	by.State = Full
	by.Weight = old.Weight
	if c.Dead || old.State == Lost {
		return t.decommission(old, Lost, c)
	}
	return t.decommission(old, Leaving, c)
}

// holds reports whether a node has, or may have, data of any partition: as an owner (From), as a
// former owner that has yet to delete it (Left), or as the target of a move in progress (To).
func (t *Topology) holds(id NodeID) bool {
	return slices.ContainsFunc(t.Parts[:], func(o Ownership) bool {
		if slices.Contains(o.From, id) || slices.Contains(o.Left, id) {
			return true
		}
		return o.Moving() && slices.Contains(o.To, id)
	})
}

// decommission puts m into the given state and plans the moves of its partitions to other members.
// If c.By names a member, that member inherits them. A joining member is removed
// immediately.
//
// If m is declared dead, a partition may lose a majority of its replicas, and with them
// acknowledged writes. That is refused unless c.AcceptLoss is set.
func (t *Topology) decommission(m *Member, state MemberState, c Change) error {
	if m.State == Joining { // it never held data
		id := m.ID
		t.Members = slices.DeleteFunc(t.Members, func(m Member) bool { return m.ID == id })
		return nil
	}

	owners := func(part Partition) []NodeID { return t.Parts[part].committedOwners() }
	_, replicasBefore := t.dataMembers(owners)
	lostBefore := t.countMajorityLost()
	m.State = state

	remaining, replicasAfter := t.dataMembers(owners)
	switch {
	case len(remaining) == 0:
		return refusef("%s is the only member that stores data; add another node first", m.ID)
	case replicasAfter < replicasBefore && state != Lost:
		return refusef("without %s only %d of %d replicas can be placed; add another node first, "+
			"or lower the replication factor with kvd node replicas",
			m.ID, replicasAfter, replicasBefore)
	case t.countMajorityLost() > lostBefore && !c.AcceptLoss:
		return refusef("without %s a majority of the replicas of %d partitions is lost, "+
			"including writes that no other node has. Bring one of the lost nodes back, or "+
			"accept the loss", m.ID, t.countMajorityLost()) // wire value
	case t.countMajorityLost() > lostBefore:
		if err := t.continueAfterLoss(c.VersionBound); err != nil {
			return err
		}
		t.noteLoss() // tells the watchers of change feeds; see LastLoss
	}

	t.cancelInvalidMoves()
	return t.replan(m.ID, c.By)
}
