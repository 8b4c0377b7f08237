package cas

import (
	"slices"

	"kvd/replication/ring"
)

// Cover is how an owner comes to vote whose disk is new, was lost, or was put back from a copy. It
// has the other owners close a round: they accept nothing of an earlier one any more. Else a holder
// of before could still count what this owner had accepted, together with somebody who accepts when
// everything was taken from him. Then it takes in what they have, and votes.
type Cover struct {
	Round             uint64
	voting, nonVoting []ring.NodeID // have closed the round, and vote or do not
}

// HasClosed notes that an owner has closed the round.
func (c *Cover) HasClosed(id ring.NodeID, isVoting bool) {
	c.nonVoting = slices.DeleteFunc(c.nonVoting, func(o ring.NodeID) bool { return o == id })
	if isVoting {
		c.voting = appendUnique(c.voting, id)
	} else {
		c.nonVoting = appendUnique(c.nonVoting, id)
	}
}

// Sources returns from whom to take in everything, when that is known. It is enough to ask so many
// of those who vote that no majority is without one of them, or all that are left when others were
// given up. What is on the own disk is then worth nothing: it may have been deleted and forgotten.
//
// If fewer than that vote, nothing is chosen: the cluster is new, or was put back from copies, or
// most disks are lost. Then all there is counts, also what is on the own disk, and all have to be
// asked.
func (c *Cover) Sources(self ring.NodeID, owners []ring.NodeID, isLost func(ring.NodeID) bool) (
	from []ring.NodeID, keepsOwn, ok bool,
) {
	voting, closed, remaining := 0, 0, 0
	for _, id := range owners {
		if id == self || isLost(id) {
			continue
		}
		remaining++
		if c.Has(id) {
			closed, voting = closed+1, voting+1
		} else if slices.Contains(c.nonVoting, id) {
			closed++
		}
	}
	switch {
	case voting > 0 && voting >= min(len(owners)-len(owners)/2, remaining):
		return c.voting, false, true
	case closed == remaining:
		return slices.Concat(c.voting, c.nonVoting), true, true
	}
	return nil, false, false
}

// Has reports whether an owner that votes has closed the round. Others may vote soon.
func (c *Cover) Has(id ring.NodeID) bool { return slices.Contains(c.voting, id) }
