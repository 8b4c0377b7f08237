package ring

import (
	"slices"
	"strings"
)

// Fork is where a line of topologies left the one before it.
type Fork struct {
	Line uint64 // the one before
	Turn uint64 // its last one that this line goes on from
}

// Recovery says how a cluster goes on when most voters of its register are lost.
type Recovery struct {
	Line       uint64              // greater than that of any topology before
	Dead       []NodeID            // members that will not come back
	Disk       func(NodeID) uint64 // the number of the disk that each of the others has
	AcceptLoss bool                // what only dead nodes held is lost
	Basis      uint64              // as that of a Change
}

// Recover returns the first topology of another line. There may be voters left of the line before
// that have more chosen, so the lines are told apart by their numbers: nodes of different lines do
// not talk to each other, and a node follows to a line only if it knows nothing that this does not
// begin from: see [Topology.Follows].
func (t *Topology) Recover(r Recovery) (*Topology, error) {
	if err := t.checkBasis(r.Basis); err != nil {
		return nil, err
	}
	next, lost := t.next(), t.countMajorityLost()
	next.Line, next.Fork = r.Line, Fork{t.Line, t.Turn}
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
		return m.State == Lost && t.Members[at].State == Joining // it never had anything
	})
	isCopy := true // no member still has the disk that the topology names
	for i := range next.Members {
		if m := &next.Members[i]; m.State != Lost {
			isCopy = isCopy && m.Disk != r.Disk(m.ID)
			m.Disk = r.Disk(m.ID)
		}
	}
	if isCopy {
		next.Settings = t.Settings.Restored()
	}
	if len(r.Dead) == 0 {
		return next, nil
	}
	left, _ := next.dataMembers(func(part Partition) []NodeID { return next.Parts[part].committedOwners() })
	switch n := next.countMajorityLost(); {
	case len(left) == 0:
		return nil, refusef("without %s no member that can store data would remain",
			strings.Join(names, ", "))
	case n > lost && !r.AcceptLoss:
		return nil, refusef("without %s a majority of the replicas of %d partitions is lost, "+
			"including writes that no other node has. Bring one of the lost nodes back, or "+
			"accept the loss", strings.Join(names, ", "), n)
	}
	next.cancelInvalidMoves()
	return next, next.replan("", "")
}

// Follows reports whether a node that knows o, and nothing later, can go on with t. All lines go on
// from what the cluster was founded with.
func (t *Topology) Follows(o *Topology) bool {
	if t.Line == o.Line {
		return t.Turn > o.Turn
	}
	return t.Fork.Line == o.Line && t.Fork.Turn >= o.Turn || o.Turn == 1
}
