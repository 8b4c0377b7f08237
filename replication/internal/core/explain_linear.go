package core

import (
	"slices"

	"kvd/replication/internal/cas"
	"kvd/replication/internal/member/env"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// explainRound is the part of an explanation that identifies the partition leader. It asks each
// owner for the last round that it has promised.
type explainRound struct {
	wire.ExplainedRound
	awaited []ring.NodeID // owners that have not responded
}

// queryRound sends the query of an explainRound to the acceptors. It asks them to confirm round 0,
// which no leader uses. Each rejects that, and reports the round that it has promised.
func (ex *explainOp) queryRound(e *env.Env) {
	ex.round = &explainRound{awaited: slices.Clone(e.Place.Writers(ex.part))}
	ex.waiting += len(ex.round.awaited)
	m := cas.Message{Kind: cas.Confirm, ID: ex.id}
	for _, id := range e.Place.Writers(ex.part) {
		if id == e.Self {
			ex.shard.Linear.SendToAcceptor(id, ex.part, m)
			continue
		}
		e.Send(id, env.ClassRequest, &env.Message{Kind: env.MsgPaxos, Part: ex.part,
			Body: m.AppendTo(nil)})
	}
}

// Promised records an owner's response: m.Last is the round that it has promised, and m.Leader is
// the leader of that round. The explanation shows the highest round, and the owners that report it.
func (ex *explainOp) Promised(e *env.Env, from ring.NodeID, m cas.Message) {
	r := ex.round
	at := slices.Index(r.awaited, from)
	if at < 0 {
		return
	}

	r.awaited = slices.Delete(r.awaited, at, at+1)
	if m.Last > r.Round {
		r.ExplainedRound = wire.ExplainedRound{Round: m.Last}
	}

	leader, isKnown := e.Place.ByNumber(m.Leader.Node())
	if m.Last == r.Round && isKnown {
		r.Leader = leader.ID
		r.Votes = append(r.Votes, from)
	}

	ex.waiting--
	if ex.waiting == 0 {
		ex.finish(e)
	}
}
