package ring

import "slices"

// Held says that a node holds something for an owner: for itself, or as one that stands in.
type Held struct{ Node, Owner NodeID }

// Placement returns what a topology says of who holds what.
func (t *Topology) Placement() (*Placement, error) {
	p, err := newUnassigned(t.Epoch, t.Members, t.Replicas)
	if err != nil {
		return nil, err
	}
	p.stamps, p.moves = new([Partitions]uint64), make(map[Partition]*Ownership)
	for part := range t.Parts {
		o := &t.Parts[part]
		p.owners[part], p.stamps[part] = o.Readers(), o.Since
		if o.Phase != Rest || len(o.Left) > 0 {
			p.moves[Partition(part)] = o
		}
	}
	p.indexHeld()
	return p, nil
}

// Stamp is the epoch in which the owners of a partition last changed.
func (p *Placement) Stamp(part Partition) uint64 {
	if p.stamps == nil {
		return p.Epoch
	}
	return p.stamps[part]
}

// Move returns how a partition moves, or who has left it and not dropped it yet; nil when there is
// nothing of that kind.
func (p *Placement) Move(part Partition) *Ownership { return p.moves[part] }

// IsMoving reports whether any partition moves, or was left by somebody who has not dropped it yet.
func (p *Placement) IsMoving() bool { return len(p.moves) > 0 }

// Writers returns the nodes that are to hold every write of a partition: the owners, and while it
// moves those before and those after.
func (p *Placement) Writers(part Partition) []NodeID {
	if o := p.moves[part]; o != nil && o.Moving() {
		return o.Writers()
	}
	return p.owners[part]
}

// Writes reports whether a member is to hold every write of a partition.
func (p *Placement) Writes(id NodeID, part Partition) bool {
	return slices.Contains(p.Writers(part), id)
}

// Enough reports whether a write that is held so is acknowledged at a level, or something that was
// found can be read at it, and which nodes count for that: of the owners as many as the level asks
// for, and while the partition moves as many of those after the move as well. A node counts once,
// and so does an owner, for whoever comes first in holds: who stood in for an owner that answers
// late soon forgets its copy.
func (p *Placement) Enough(part Partition, l Level, holds []Held) (nodes []NodeID, ok bool) {
	// Short enough to be inlined: the list is on the stack of a caller that does not keep it.
	return p.enough(make([]NodeID, 0, 4), part, l, holds)
}

func (p *Placement) enough(nodes []NodeID, part Partition, l Level, holds []Held) ([]NodeID, bool) {
	if o := p.moves[part]; o != nil && o.Moving() {
		nodes, before := countReplicas(nodes, o.From, l, holds)
		nodes, after := countReplicas(nodes, o.To, l, holds)
		return nodes, before && after
	}
	return countReplicas(nodes, p.owners[part], l, holds)
}

// countReplicas adds the nodes that count for a list of owners, and reports whether they are enough.
func countReplicas(nodes, owners []NodeID, l Level, holds []Held) ([]NodeID, bool) {
	var space [MaxReplicas]Held
	counted := space[:0]
	for _, h := range holds {
		isDuplicate := slices.ContainsFunc(counted, func(o Held) bool {
			return o.Node == h.Node || o.Owner == h.Owner
		})
		if isDuplicate || !slices.Contains(owners, h.Owner) {
			continue
		}
		if counted = append(counted, h); !slices.Contains(nodes, h.Node) {
			nodes = append(nodes, h.Node)
		}
	}
	need, err := l.Need(len(owners))
	return nodes, len(counted) == len(owners) || err == nil && len(counted) >= need
}
