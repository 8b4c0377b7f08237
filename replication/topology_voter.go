package replication

import (
	"kvd/lsm"
	"kvd/replication/internal/replica"
	"kvd/replication/register"
	"kvd/replication/ring"
)

// This file implements the node's role as a voter of the topology register. topology_propose.go
// implements the proposer.

// registered is the Core's state for the topology register.
type registered struct {
	known       register.Value // latest chosen value, or the bootstrap value
	proposing   []*proposeOp   // the first is in progress; the others are queued
	bootstrapID uint64         // ID of the bootstrapOp, during the bootstrap
	proposals   uint32         // in this incarnation
}

// proposalNumber returns a number that this node has not used in any incarnation. The node must be
// ready.
func (c *Core) proposalNumber() uint64 {
	c.proposals++
	return uint64(c.replica.Incarnation())<<32 | uint64(c.proposals)
}

// registerMessage handles a proposer's request or a voter's response.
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

// voteCame routes a voter's response to its operation.
func (c *Core) voteCame(id uint64, m *register.Message) {
	switch op := c.ops[id].(type) {
	case *proposeOp:
		op.answered(c, m)
	case *bootstrapOp:
		op.answered(c, m)
	}
}

func (c *Core) voter() register.Voter { return register.Voter{Node: c.self, Disk: c.cfg.Disk} }

// vote handles a proposer's request. The response is sent once any promise in it is durable.
func (c *Core) vote(from ring.NodeID, id uint64, asked register.Message) {
	switch {
	case asked.Kind == register.Ask && c.known.Turn > 1:
		c.link(from).told = 0 // the peer has missed the topology
		c.sendTopology(from)
		return
	case c.cfg.Disk == 0 || c.fence != 0:
		return
	}
	c.do(&Work{Kind: WorkVote, For: forVote, From: from, ID: id, Durability: lsm.Sync,
		Ballot: &replica.Ballot{Voter: c.voter(), Generation: c.generation(), Request: asked}})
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

// learn applies a chosen value.
func (c *Core) learn(v register.Value) {
	if err := c.applyTopology(v); err != nil {
		c.Counts.Malformed++ // no correct node proposes such a value
	}
}
