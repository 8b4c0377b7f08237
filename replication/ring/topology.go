package ring

import (
	"cmp"
	"slices"
)

// Topology says who is a member of a cluster and who holds each partition, also while partitions
// move. There is one for each cluster, changed only by compare-and-set: see package register. A
// Topology is not changed once made.
type Topology struct {
	Turn     uint64 // counts the values of the register
	Epoch    uint64 // the turn in which members or owners last changed: what nodes act on
	Line     uint64 // other than 0 after a recovery: see [Topology.Recover]
	Fork     Fork   // where this line began; zero in the first one
	Birth    uint64 // the identity of the cluster, for contexts and messages; never changes
	Level    uint64 // of features: what every member can read
	Replicas int    // wanted; with fewer full members a partition has as many as there are
	Buckets  string // what becomes of concurrent writes, as --buckets says it
	Paused   bool   // no step of a move is taken
	Replan   bool   // moves were under way when owners were last chosen: do it again at their end
	Settings Settings
	Members  []Member
	Parts    [Partitions]Ownership
}

// MemberState says what a member is to hold.
type MemberState uint8

const (
	Full     MemberState = iota // its share
	Joining                     // nothing yet: it has not been seen alive
	Draining                    // nothing any more, and it stands in for nobody
	Lost                        // given up: it is asked for nothing, and not let in
	Leaving                     // as Draining, and it is forgotten when it holds nothing
)

// Phase is how far a partition has moved from its owners to others.
type Phase uint8

const (
	Rest      Phase = iota // it does not move
	Planned                // it will: all is as at rest
	Copying                // written to both lists, read from the old owners
	Switching              // written to both lists, read from the new owners
)

// Found returns the first topology of a cluster: each node makes the same of the same list. The
// caller sets Replicas if more copies are wanted as soon as there are the members for them.
func Found(p *Placement, birth uint64, buckets string) *Topology {
	t := &Topology{Turn: 1, Epoch: 1, Birth: birth, Replicas: p.N, Buckets: buckets,
		Members: slices.Clone(p.Members)}
	for i := range t.Members { // a list says nothing of them
		t.Members[i].State, t.Members[i].Disk = Full, 0
	}
	for part := range t.Parts {
		t.Parts[part] = Ownership{Since: 1, From: p.owners[part]}
	}
	if rules := t.Rules(); slices.ContainsFunc(rules.Buckets(), func(name string) bool {
		return involvesLinearizable(rules.Rule(name))
	}) {
		t.Level = Linearizable
	}
	return t
}

// next returns a copy to make the topology of the next turn of, in which members or owners change.
func (t *Topology) next() *Topology {
	next := *t
	next.Turn++
	next.Epoch, next.Members = next.Turn, slices.Clone(t.Members)
	return &next
}

// member returns the place of a member in Members, and whether there is one of that name.
func (t *Topology) member(id NodeID) (at int, ok bool) {
	return slices.BinarySearchFunc(t.Members, id, func(m Member, id NodeID) int {
		return cmp.Compare(m.ID, id)
	})
}

// isLost reports whether a node was given up, or is no member.
func (t *Topology) isLost(id NodeID) bool {
	at, isMember := t.member(id)
	return !isMember || t.Members[at].State == Lost
}

func (t *Topology) notLost(nodes []NodeID) []NodeID {
	return filter(nodes, func(id NodeID) bool { return !t.isLost(id) })
}

// Ownership says who holds a partition.
type Ownership struct {
	Since uint64   // the stamp: the epoch in which anything here last changed
	From  []NodeID // the owners, in the order in which they are asked; those before, while it moves
	To    []NodeID // the owners after the move; nil at rest
	Phase Phase
	Left  []NodeID // were owners, or were to be, and have not dropped the partition yet
}

// committedOwners returns the owners that there will be when what cannot be taken back is done.
func (o *Ownership) committedOwners() []NodeID {
	if o.Moving() {
		return o.To
	}
	return o.From
}

// Moving reports whether writes go to both lists.
func (o *Ownership) Moving() bool { return o.Phase == Copying || o.Phase == Switching }

// Missing returns the number of replicas that the move restores: those on lost nodes, or those that
// the partition has never had. It is 0 for a move that only rebalances.
func (o *Ownership) Missing(lost func(NodeID) bool) int {
	missing := len(o.To) - len(o.From)
	for _, id := range o.From {
		if lost(id) {
			missing++
		}
	}
	return max(missing, 0)
}

// Stays reports whether a node is an owner before and after the move.
func (o *Ownership) Stays(id NodeID) bool {
	return slices.Contains(o.From, id) && slices.Contains(o.To, id)
}

// Readers are the owners that reads ask and that coordinate writes.
func (o *Ownership) Readers() []NodeID {
	if o.Phase == Switching {
		return o.To
	}
	return o.From
}

// Writers are the nodes that are to hold every write.
func (o *Ownership) Writers() []NodeID {
	if !o.Moving() {
		return o.From
	}
	all := slices.Clone(o.Readers())
	for _, list := range [][]NodeID{o.From, o.To} {
		for _, id := range list {
			if !slices.Contains(all, id) {
				all = append(all, id)
			}
		}
	}
	return all
}
