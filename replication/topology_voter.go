package replication

import (
	"kvd/lsm"
	"kvd/replication/internal/replica"
	"kvd/replication/register"
	"kvd/replication/ring"
)

// A node as a voter of the register of its cluster, and what it knows of that. topology_propose.go
// proposes.

// registered is the part of a Core that is about the register.
type registered struct {
	known     register.Value // the last that was chosen, or what the cluster is founded with
	proposing []*proposeOp   // the first is on its way, the others wait for it
	founding  uint64         // the operation, while the cluster is founded
	proposals uint32         // of this life
}

// proposalNumber is one that nothing of this node had before, in any of its lives. The node has to
// be ready.
func (c *Core) proposalNumber() uint64 {
	c.proposals++
	return uint64(c.replica.Incarnation())<<32 | uint64(c.proposals)
}

// registerMessage takes in what a proposal asks of this node, or what a voter answers.
func (c *Core) registerMessage(from ring.NodeID, m *peerMessage) {
	r, err := register.DecodeMessage(m.body)
	isAsked := r.Kind == register.Prepare || r.Kind == register.Accept || r.Kind == register.Ask
	switch {
	case err != nil, r.Key != "", !isAsked && r.Voter.Node != from:
		c.Counts.Malformed++
	case isAsked:
		c.vote(from, m.id, r)
	default:
		c.voteCame(m.id, &r)
	}
}

// voteCame gives an operation what a voter has answered.
func (c *Core) voteCame(id uint64, m *register.Message) {
	switch op := c.ops[id].(type) {
	case *proposeOp:
		op.answered(c, m)
	case *foundOp:
		op.answered(c, m)
	}
}

func (c *Core) voter() register.Voter { return register.Voter{Node: c.self, Disk: c.cfg.Disk} }

// vote has this node answer an operation of a node, once it is durable what that promises.
func (c *Core) vote(from ring.NodeID, id uint64, asked register.Message) {
	switch {
	case asked.Kind == register.Ask && c.known.Turn > 1:
		c.link(from).told = 0 // it has lost what it was told
		c.sendTopology(from)
		return
	case c.cfg.Disk == 0 || c.pledge != 0:
		return
	}
	c.do(&Work{Kind: WorkVote, For: forVote, From: from, ID: id, Durability: lsm.Sync,
		Ballot: &replica.Ballot{Voter: c.voter(), Generation: c.line(), Request: asked}})
}

func (c *Core) voted(w *Work) {
	b := w.Ballot
	if w.Result.Err != nil || !b.HasResponse || b.NeedsSync() && !w.Result.Durable {
		return
	}
	if b.Response.Kind == register.Accepted {
		c.steering.voted, c.steering.votedAt = b.Request.Value.Turn, c.now.Since
	}
	if w.From == c.self {
		c.voteCame(w.ID, &b.Response)
		return
	}
	c.sendRegister(w.From, w.ID, &b.Response)
}

func (c *Core) sendRegister(to ring.NodeID, id uint64, m *register.Message) {
	c.send(to, ClassRequest, &peerMessage{kind: peerRegister, id: id, body: m.AppendTo(nil)})
}

// learn takes in a value that was chosen.
func (c *Core) learn(v register.Value) {
	if err := c.adopt(v); err != nil {
		c.Counts.Malformed++ // nobody makes such a value
	}
}
