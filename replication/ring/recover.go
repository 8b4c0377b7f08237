package ring

import (
	"slices"
	"strings"
)

// Fork identifies the topology from which a forced recovery started a new generation.
type Fork struct {
	Generation uint64 // the previous generation
	Version    uint64 // the version in that generation from which the new one continues
}

// Recovery holds the parameters of a forced recovery after the loss of a majority of the voters.
type Recovery struct {
	Generation uint64              // the new generation; higher than all earlier ones
	Dead       []NodeID            // members to declare dead
	Disk       func(NodeID) uint64 // returns the current disk ID of each other member
	AcceptLoss bool                // allow losing a majority of a partition's replicas
	Basis      uint64              // see Change.Basis
	// CatchingUp lists the members whose disks have Disk.IsCatchingUp.
	CatchingUp   []NodeID
	VersionBound uint64 // see Change.VersionBound
}

// Recover returns the first topology of a new generation (Topology.Generation). An operator forces
// it when a majority of the voters is lost, so that they can no longer agree on a topology.
//
// Surviving voters of the old generation may still choose further topologies, so the generations
// must stay separate. Nodes of different generations do not communicate, and a node switches to a
// new generation only if that includes everything that the node knows; see [Topology.Follows].
//
// A recovery accepts the loss of the disks that were replaced by empty ones. Only a loss that
// results from r.Dead needs r.AcceptLoss.
func (t *Topology) Recover(r Recovery) (*Topology, error) {
	if err := t.checkBasis(r.Basis); err != nil {
		return nil, err
	}

	next := t.next()
	next.Generation = r.Generation
	next.Fork = Fork{t.Generation, t.Version}

	next.setDisks(func(id NodeID) Disk {
		if t.isLost(id) || slices.Contains(r.Dead, id) {
			return Disk{}
		}
		return Disk{ID: r.Disk(id), IsCatchingUp: slices.Contains(r.CatchingUp, id)}
	})
	lostBefore := next.countMajorityLost()

	var names []string
	for _, id := range r.Dead {
		m, err := next.findMember(id)
		if err != nil {
			return nil, err
		}
		m.State = Lost
		names = append(names, string(id))
	}

	next.Members = slices.DeleteFunc(next.Members, func(m Member) bool {
		at, _ := t.member(m.ID)
		return m.State == Lost && t.Members[at].State == Joining // it never held data
	})

	if next.Losses.Count() > 0 || next.countMajorityLost() > lostBefore {
		if err := next.continueAfterLoss(r.VersionBound); err != nil {
			return nil, err
		}
	}
	if len(r.Dead) == 0 {
		return next, nil
	}

	remaining, _ := next.dataMembers(func(part Partition) []NodeID {
		return next.Parts[part].committedOwners()
	})
	switch n := next.countMajorityLost(); {
	case len(remaining) == 0:
		return nil, refusef("without %s no member that can store data would remain",
			strings.Join(names, ", "))
	case n > lostBefore && !r.AcceptLoss:
		return nil, refusef("without %s a majority of the replicas of %d partitions is lost, "+
			"including writes that no other node has. Bring one of the lost nodes back, or "+
			"accept the loss", strings.Join(names, ", "), n) // wire value
	}
	next.cancelInvalidMoves()
	return next, next.replan("", "")
}

// Follows reports whether a node whose latest topology is o may apply t. Within a generation, t
// must be newer. Otherwise t must have forked from the generation of o, at o or later. Every
// generation follows the bootstrap topology, whose version is 1.
func (t *Topology) Follows(o *Topology) bool {
	if t.Generation == o.Generation {
		return t.Version > o.Version
	}
	return (t.Fork.Generation == o.Generation && t.Fork.Version >= o.Version) || o.Version == 1
}
