package ring

import "slices"

// Duty says from whom a node has to pull a partition that is being copied, before reads go to the
// new owners. To cover a node is to hold durably all that it held at some moment after it had
// stored that the partition is being copied: what it takes later is written to both lists.
type Duty struct {
	Who    NodeID
	Whom   []NodeID // each of these: the owners that leave
	Others []NodeID // and Least of these: the owners that stay
	Least  int
}

// IsDone reports whether Who has covered enough.
func (d *Duty) IsDone(covered func(whom NodeID) bool) bool {
	return atLeast(d.Whom, covered, len(d.Whom)) && atLeast(d.Others, covered, d.Least)
}

// Duties returns what has to be covered while a partition is being copied, and by whom. Those who
// come do so; when fewer come than go, those who stay as well. With itself each covers a majority
// of the owners, of which one at least has any write that was acknowledged. Who is lost is not
// asked; if there is no majority without the lost, all others are.
func (o *Ownership) Duties(lost func(NodeID) bool) []Duty {
	outgoing, incoming := without(o.From, o.To), without(o.To, o.From)
	receivers := incoming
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
		d.Least = max(0, min(need, len(d.Others)))
		duties = append(duties, d)
	}
	return duties
}

// Sealed reports whether a partition that is switching over may come to rest: nobody answers reads
// or takes writes for the old owners any more. That is so when all who leave have stored the switch
// and with them a majority of the old owners; who is lost is not asked.
func (o *Ownership) Sealed(stored, lost func(NodeID) bool) bool {
	outgoing := slices.DeleteFunc(without(o.From, o.To), lost)
	return atLeast(outgoing, stored, len(outgoing)) && majorityOf(o.From, stored, lost)
}

// Relieved reports whether who left may drop the partition: most owners have pulled from it once
// more, since it left. One is not enough, for it may be the one that had a late write already.
func (o *Ownership) Relieved(pulled, lost func(NodeID) bool) bool {
	return majorityOf(o.Readers(), pulled, lost)
}

func majority(nodes []NodeID) int { return len(nodes)/2 + 1 }

// majorityOf reports whether something is true of a majority of nodes, or of all that are not lost.
func majorityOf(nodes []NodeID, is, lost func(NodeID) bool) bool {
	living := slices.DeleteFunc(slices.Clone(nodes), lost)
	return atLeast(living, is, min(majority(nodes), len(living)))
}

// atLeast reports whether something is true of n nodes at least.
func atLeast(nodes []NodeID, is func(NodeID) bool, n int) bool {
	for _, id := range nodes {
		if n > 0 && is(id) {
			n--
		}
	}
	return n <= 0
}

// without returns the nodes that are not among others.
func without(nodes, others []NodeID) []NodeID {
	return filter(nodes, func(id NodeID) bool { return !slices.Contains(others, id) })
}

// filter returns the nodes of which something is true, nil if there are none.
func filter(nodes []NodeID, is func(NodeID) bool) (picked []NodeID) {
	for _, id := range nodes {
		if is(id) {
			picked = append(picked, id)
		}
	}
	return picked
}
