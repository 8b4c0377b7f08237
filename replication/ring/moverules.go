package ring

import "slices"

// This file holds the conditions under which a move advances without losing an acknowledged write:
//
//	Copying to Switching     every [Duty] is done
//	Switching to Rest        Ownership.sealed
//	deleting an old replica  [Ownership.Relieved]
//
// See [Phase] for the phases, and for outgoing and incoming owners. The functions passed as
// arguments state facts about a node: lost, that it was declared dead; stored, that it has stored
// the current phase; and covered and pulled, that streaming is complete, as defined at [Duty].

// Duty lists the owners from which a node must stream a partition in phase Copying, before reads
// switch to the new owners.
//
// A node has covered a source once it durably holds everything that the source held at some time
// after the source stored the Copying phase. The source accepts later writes only if they also go
// to the new owners, so no write is missed.
type Duty struct {
	Who       NodeID   // the receiving node
	Whom      []NodeID // outgoing owners, all of which Who must cover
	Others    []NodeID // old owners that stay, other than Who
	MinOthers int      // minimum number of Others that Who must cover
}

// IsDone reports whether Who has covered all the sources that it needs.
func (d *Duty) IsDone(covered func(whom NodeID) bool) bool {
	return atLeast(d.Whom, covered, len(d.Whom)) && atLeast(d.Others, covered, d.MinOthers)
}

// Duties returns the streaming that must finish before the partition enters Switching. Each
// incoming owner has a duty. If the number of owners decreases, the remaining owners have one too.
//
// Each receiver covers all outgoing owners and, counting itself, a majority of the old owners. That
// majority intersects every write quorum, so the receiver gets every write that was acknowledged at
// QUORUM. Dead owners are skipped. If the others are not a majority, the receiver covers all of
// them.
func (o *Ownership) Duties(lost func(NodeID) bool) []Duty {
	outgoing := without(o.From, o.To)
	incoming := without(o.To, o.From)
	receivers := incoming
	// If an outgoing owner has no successor, the owners that stay must receive its writes.
	if len(incoming) < len(outgoing) {
		receivers = o.To
	}

	var duties []Duty
	for _, id := range receivers {
		d := Duty{Who: id, Whom: slices.DeleteFunc(slices.Clone(outgoing), lost)}
		need := majority(o.From) - len(d.Whom)
		for _, other := range without(o.From, outgoing) {
			if other == id {
				need--
			} else if !lost(other) {
				d.Others = append(d.Others, other)
			}
		}
		d.MinOthers = max(0, min(need, len(d.Others)))
		duties = append(duties, d)
	}

	return duties
}

// sealed reports whether a partition in phase Switching may enter Rest, after which writes no
// longer go to the old owners. That is safe once the old owners can no longer serve a read or
// acknowledge a write on their own: all outgoing owners, and a majority of the old owners, must
// have stored the Switching phase. Dead owners are skipped.
func (o *Ownership) sealed(stored, lost func(NodeID) bool) bool {
	outgoing := slices.DeleteFunc(without(o.From, o.To), lost)
	return atLeast(outgoing, stored, len(outgoing)) && majorityOf(o.From, stored, lost)
}

// Relieved reports whether a former owner may delete the partition. A late write may exist on that
// node, so a majority of the owners must have streamed from it again since it left. One owner is
// not enough: it may be the one that already has the write, and a copy would be lost.
func (o *Ownership) Relieved(pulled, lost func(NodeID) bool) bool {
	return majorityOf(o.Readers(), pulled, lost)
}

func majority(nodes []NodeID) int { return len(nodes)/2 + 1 }

// majorityOf reports whether a majority of nodes match. A lost node never matches. If less than a
// majority remains, all remaining nodes must match.
func majorityOf(nodes []NodeID, matches, lost func(NodeID) bool) bool {
	remaining := slices.DeleteFunc(slices.Clone(nodes), lost)
	return atLeast(remaining, matches, min(majority(nodes), len(remaining)))
}

// atLeast reports whether at least n of the nodes match.
func atLeast(nodes []NodeID, matches func(NodeID) bool, n int) bool {
	for _, id := range nodes {
		if n > 0 && matches(id) {
			n--
		}
	}
	return n <= 0
}

// without returns the nodes that are not in others.
func without(nodes, others []NodeID) []NodeID {
	return filter(nodes, func(id NodeID) bool { return !slices.Contains(others, id) })
}

// filter returns the nodes that match, or nil if there are none.
func filter(nodes []NodeID, matches func(NodeID) bool) (picked []NodeID) {
	for _, id := range nodes {
		if matches(id) {
			picked = append(picked, id)
		}
	}
	return picked
}
