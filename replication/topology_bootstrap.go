package replication

import (
	"slices"
	"time"

	"kvd/lsm"
	"kvd/replication/internal/replica"
	"kvd/replication/register"
	"kvd/replication/ring"
)

// Founding a cluster: all its nodes have the same list, and make the same first value of the
// register of it (package register, "Founding"). What is left is to find out which disks the voters
// have, once all of them are there.

// foundOp has a node take part in that until it knows that it is over.
type foundOp struct {
	id      uint64
	isVoter bool
	ballot  register.Ballot      // names the question to the others
	open    map[ring.NodeID]bool // who did not know that it is over, either
	votes   bool                 // this voter has the first value in its record
	pause   time.Duration        // doubled each time
}

const (
	foundPause     = 100 * time.Millisecond
	foundPauseMost = 15 * time.Second
)

// startFounding begins to take part, unless the founding is over.
func (c *Core) startFounding() {
	if c.known.Turn != 1 || c.place.Epoch != 1 {
		return
	}
	f := &foundOp{id: c.newID(), open: make(map[ring.NodeID]bool), pause: foundPause}
	f.isVoter = slices.ContainsFunc(c.known.Voters, func(v register.Voter) bool {
		return v.Node == c.self
	})
	c.founding = f.id
	c.begin(f.id, f)
	c.wakeAt(f.id, 0)
}

func (f *foundOp) wake(c *Core) {
	switch {
	case c.known.Turn > 1:
		c.end(f.id)
		return
	case c.ready:
		if f.ballot.Proposal == 0 {
			f.ballot = register.Ballot{Node: c.self, Proposal: c.proposalNumber()}
		}
		f.next(c)
		f.pause = min(2*f.pause, foundPauseMost)
	}
	c.wakeAt(f.id, c.now.Since+f.pause)
}

// next does what is due. Each voter reads the register by itself: if only one knew the disks and
// was lost, the others could not go on without it. The other nodes ask until they are told.
func (f *foundOp) next(c *Core) {
	switch {
	case !f.isVoter:
		for _, v := range c.known.Voters {
			f.ask(c, v.Node)
		}
	case !f.isOpen(c):
		for _, m := range c.place.Members {
			if m.ID != c.self && !f.open[m.ID] {
				f.ask(c, m.ID)
			}
		}
	case !f.votes:
		known := c.known
		c.do(&Work{Kind: WorkFound, For: forFounding, ID: f.id, Durability: lsm.Sync,
			Ballot: &replica.Ballot{Voter: c.voter(), Generation: c.line()}, Known: &known})
	case len(c.proposing) == 0:
		c.propose(c.now.Since+2*f.pause, register.Read, func(*Core, register.Value, error) {})
	}
}

// isOpen reports whether nobody else knew that the founding is over.
func (f *foundOp) isOpen(c *Core) bool { return len(f.open) == len(c.place.Members)-1 }

func (f *foundOp) ask(c *Core, id ring.NodeID) {
	c.sendRegister(id, f.id, &register.Message{Kind: register.Ask, Ballot: f.ballot,
		Voter: register.Voter{Node: id}})
}

func (f *foundOp) answered(c *Core, m *register.Message) {
	if m.Kind == register.Open && m.Ballot == f.ballot && f.isVoter && !f.open[m.Voter.Node] {
		f.open[m.Voter.Node] = true
		if f.isOpen(c) {
			f.next(c)
		}
	}
}

// founded takes in that this voter has the first value in its record.
func (c *Core) founded(w *Work) {
	if f, ok := c.ops[w.ID].(*foundOp); ok && w.Result.Err == nil && w.Result.Durable {
		f.votes = true
		f.next(c)
	}
}

// founding is the first value of the register of a cluster that has this topology.
func founding(t *ring.Topology) register.Value {
	voters := ring.WantedVoters(t, nil, func(ring.NodeID) bool { return true },
		func(ring.NodeID) bool { return false })
	return register.Founding(voters, t.AppendTo(nil))
}
