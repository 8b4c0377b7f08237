package topology

import (
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/internal/register"
	"kvd/replication/ring"
)

// This file implements the node's role as a voter of the topology register, that is, as a Paxos
// acceptor. It also receives the responses of other voters, and passes them to the proposer
// (propose.go) or to the bootstrap (bootstrap.go).
//
// The requests are Prepare and Accept, as in Paxos, and Query, with which a node of a new cluster
// asks whether the bootstrap has finished. The vote itself is computed and stored by replica.Vote;
// see register.Record.Vote.

// proposalNumber returns a number that this node has not used in any incarnation. The node must
// know its incarnation (Env.Ready).
func (tm *Manager) proposalNumber() uint64 {
	tm.proposals++
	return uint64(tm.env.Replica.Incarnation())<<32 | uint64(tm.proposals)
}

// registerMessage handles a proposer's request or a voter's response.
func (tm *Manager) registerMessage(from ring.NodeID, m *env.Message) {
	r, err := register.DecodeMessage(m.Body)
	isRequest := r.Kind == register.Prepare || r.Kind == register.Accept || r.Kind == register.Query
	switch {
	case err != nil, r.Key != "", !isRequest && r.Voter.Node != from:
		// The topology is the only register, and has the empty key. A voter may respond only for
		// itself.
		tm.env.Counts.Malformed++
	case isRequest:
		tm.vote(from, m.ID, r)
	default:
		tm.voteReceived(m.ID, &r)
	}
}

// voteReceived routes a voter's response to its operation.
func (tm *Manager) voteReceived(id uint64, m *register.Message) {
	switch op := tm.env.Ops[id].(type) {
	case *proposeOp:
		op.responded(tm.env, m)
	case *bootstrapOp:
		op.responded(tm.env, m)
	}
}

func (tm *Manager) voter() register.Voter {
	return register.Voter{Node: tm.env.Self, Disk: tm.env.Config.Disk}
}

// vote handles a proposer's request. The response is sent once any promise in it is durable.
func (tm *Manager) vote(from ring.NodeID, id uint64, request register.Message) {
	switch {
	case request.Kind == register.Query && tm.env.Known.Version > 1: // the bootstrap is complete
		// The peer has missed the topology, so it is sent even if the peer should have it already.
		tm.env.Link(from).ForgetVersion()
		tm.env.SendTopology(from)
		return
	case tm.env.Config.Disk == 0 || tm.fence != 0:
		// The request is dropped, as if the node were down. Votes belong to a disk ID, so a node
		// without one cannot vote. A node with a recovery fence has promised to take no further
		// part in this generation; see recovery_generation.go.
		return
	}
	b := &replica.Ballot{Voter: tm.voter(), Generation: tm.env.Generation(), Request: request}
	tm.env.Do(replica.Vote(b, func(err error) {
		if err == nil && b.HasResponse {
			tm.voted(from, id, b)
		}
	}))
}

// voted sends the response of a ballot.
func (tm *Manager) voted(to ring.NodeID, id uint64, b *replica.Ballot) {
	if b.Response.Kind == register.Accepted {
		// The proposer may stop before it announces the outcome. If this node does not learn it
		// soon, Rebalancer.tick reads the register.
		tm.rebalancer.voted = b.Request.Value.Version
		tm.rebalancer.votedAt = tm.env.Now.Since
	}
	if to == tm.env.Self {
		tm.voteReceived(id, &b.Response)
		return
	}
	tm.sendRegister(to, id, &b.Response)
}

func (tm *Manager) sendRegister(to ring.NodeID, id uint64, m *register.Message) {
	tm.env.Send(to, env.ClassRequest, &env.Message{Kind: env.MsgRegister, ID: id,
		Body: m.AppendTo(nil)})
}

// Learn applies a chosen value.
func (tm *Manager) Learn(v register.Value) {
	if err := tm.ApplyTopology(v); err != nil {
		tm.env.Counts.Malformed++ // no correct node proposes such a value
	}
}
