package cas

import (
	"slices"

	"kvd/replication/internal/invariants"
	"kvd/replication/ring"
)

// AcceptorRecovery tracks the recovery of an acceptor whose disk is new, was lost, or was restored
// from a copy. Such an acceptor may have forgotten promises and votes, so it must not vote until it
// has recovered:
//
//   - It asks the other owners to promise Round to [Closed], which is called closing the round.
//     They then reject all earlier rounds.
//   - It copies all records from the owners that [AcceptorRecovery.Sources] returns.
//
// The order matters. Otherwise an earlier leader could form a majority from a vote
// that this acceptor cast before the loss and a vote that another owner casts after its records
// were copied. The chosen record would then be stored on less than a majority.
type AcceptorRecovery struct {
	Round             uint64
	voting, nonVoting []ring.NodeID // the owners that have closed Round, by AcceptorState.Whole
}

// HasClosed records that an owner has closed the round, and whether that owner is a voting
// acceptor.
func (c *AcceptorRecovery) HasClosed(id ring.NodeID, isVoting bool) {
	c.nonVoting = slices.DeleteFunc(c.nonVoting, func(o ring.NodeID) bool { return o == id })
	if isVoting {
		c.voting = appendUnique(c.voting, id)
	} else {
		c.nonVoting = appendUnique(c.nonVoting, id)
	}
}

// Sources returns the owners from which to copy all records. ok is false until enough owners have
// closed the round.
//
// Normally the sources are voting acceptors: enough of them to intersect every majority, or all
// remaining ones if too many owners were declared dead. keepsOwn is then false. The acceptor must
// discard its local records, because their keys may have been deleted and the tombstones purged.
//
// If there are too few voting acceptors, no record can be chosen. This happens when the cluster is
// new, was restored from copies, or has lost a majority of its disks. Then all remaining owners are
// sources, and keepsOwn is true because the local records may be the only copies.
func (c *AcceptorRecovery) Sources(self ring.NodeID, owners []ring.NodeID,
	isLost func(ring.NodeID) bool) (from []ring.NodeID, keepsOwn, ok bool,
) {
	remaining := 0 // other owners that have not been declared dead
	closed := 0    // those of them that have closed the round
	voting := 0    // those that have closed it as voting acceptors
	for _, id := range owners {
		if id == self || isLost(id) {
			continue
		}
		remaining++
		if c.Has(id) {
			closed++
			voting++
		} else if slices.Contains(c.nonVoting, id) {
			closed++
		}
	}

	needed := len(owners) - len(owners)/2 // so many owners intersect every majority
	switch {
	case voting > 0 && voting >= min(needed, remaining):
		from = c.voting
	case closed == remaining:
		from, keepsOwn = slices.Concat(c.voting, c.nonVoting), true
	default:
		return nil, false, false
	}

	if invariants.Enabled {
		assertSources(from, self, owners, isLost)
	}
	return from, keepsOwn, true
}

// CoversEveryMajority reports whether each majority of the owners includes one that has closed the
// round as a voting acceptor.
func (c *AcceptorRecovery) CoversEveryMajority(owners []ring.NodeID) bool {
	return len(slices.DeleteFunc(slices.Clone(owners), c.Has)) <= len(owners)/2
}

// Has reports whether an owner has closed the round as a voting acceptor. An owner that has closed
// it as a non-voting acceptor may finish its own recovery soon.
func (c *AcceptorRecovery) Has(id ring.NodeID) bool { return slices.Contains(c.voting, id) }

// IsBlocked reports whether Sources will still fail when all reachable owners have closed the
// round. It also applies to a recovery that has not begun.
func (c *AcceptorRecovery) IsBlocked(self ring.NodeID, owners []ring.NodeID,
	isLost, isReachable func(ring.NodeID) bool) bool {
	isUnreachable := func(id ring.NodeID) bool { return id != self && !isReachable(id) }
	if !slices.ContainsFunc(owners, isUnreachable) {
		return false
	}

	atBest := AcceptorRecovery{voting: slices.Clone(c.voting), nonVoting: c.nonVoting}
	for _, id := range owners {
		if id != self && isReachable(id) && !slices.Contains(c.nonVoting, id) {
			atBest.voting = appendUnique(atBest.voting, id)
		}
	}
	_, _, ok := atBest.Sources(self, owners, isLost)
	return !ok
}
