package replication

import (
	"slices"
	"time"

	"kvd/lsm"
	"kvd/replication/internal/replica"
	"kvd/replication/register"
	"kvd/replication/ring"
)

// When a cluster is bootstrapped, all nodes derive the same first value of the topology register
// from the same member list (see package register). It remains to record the disk IDs of the
// voters, which is possible once all of them are up.

// bootstrapOp takes part in the bootstrap until the node knows that it is complete.
type bootstrapOp struct {
	id      uint64
	isVoter bool
	ballot  register.Ballot      // identifies this node's query
	open    map[ring.NodeID]bool // members that know of no completed bootstrap either
	votes   bool                 // this voter has stored the bootstrap value
	pause   time.Duration        // doubled each time
}

const (
	bootstrapPause    = 100 * time.Millisecond
	maxBootstrapPause = 15 * time.Second
)

// startBootstrap starts a bootstrapOp, unless the bootstrap is complete.
func (c *Core) startBootstrap() {
	if c.known.Turn != 1 || c.place.Epoch != 1 {
		return
	}
	f := &bootstrapOp{id: c.newID(), open: make(map[ring.NodeID]bool), pause: bootstrapPause}
	f.isVoter = slices.ContainsFunc(c.known.Voters, func(v register.Voter) bool {
		return v.Node == c.self
	})
	c.bootstrapID = f.id
	c.begin(f.id, f)
	c.wakeAt(f.id, 0)
}

func (f *bootstrapOp) wake(c *Core) {
	switch {
	case c.known.Turn > 1:
		c.end(f.id)
		return
	case c.ready:
		if f.ballot.Proposal == 0 {
			f.ballot = register.Ballot{Node: c.self, Proposal: c.proposalNumber()}
		}
		f.next(c)
		f.pause = min(2*f.pause, maxBootstrapPause)
	}
	c.wakeAt(f.id, c.now.Since+f.pause)
}

// next performs the next step. Every voter reads the register itself: if only one knew the disk IDs
// and was lost, the others could not proceed. Non-voters poll until they receive a later topology.
func (f *bootstrapOp) next(c *Core) {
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
		c.do(&Work{Kind: WorkFound, For: forBootstrap, ID: f.id, Durability: lsm.Sync,
			Ballot: &replica.Ballot{Voter: c.voter(), Generation: c.generation()}, Known: &known})
	case len(c.proposing) == 0:
		c.propose(c.now.Since+2*f.pause, register.Read, func(*Core, register.Value, error) {})
	}
}

// isOpen reports whether all other members have responded that they know of no completed bootstrap.
func (f *bootstrapOp) isOpen(c *Core) bool { return len(f.open) == len(c.place.Members)-1 }

func (f *bootstrapOp) ask(c *Core, id ring.NodeID) {
	c.sendRegister(id, f.id, &register.Message{Kind: register.Ask, Ballot: f.ballot,
		Voter: register.Voter{Node: id}})
}

func (f *bootstrapOp) answered(c *Core, m *register.Message) {
	if m.Kind == register.Open && m.Ballot == f.ballot && f.isVoter && !f.open[m.Voter.Node] {
		f.open[m.Voter.Node] = true
		if f.isOpen(c) {
			f.next(c)
		}
	}
}

// bootstrapValueStored continues once this voter has durably stored the bootstrap value.
func (c *Core) bootstrapValueStored(w *Work) {
	if f, ok := c.ops[w.ID].(*bootstrapOp); ok && w.Result.Err == nil && w.Result.Durable {
		f.votes = true
		f.next(c)
	}
}

// bootstrapValue returns the bootstrap value of the register for topology t.
func bootstrapValue(t *ring.Topology) register.Value {
	voters := ring.WantedVoters(t, nil, func(ring.NodeID) bool { return true },
		func(ring.NodeID) bool { return false })
	return register.Founding(voters, t.AppendTo(nil))
}
