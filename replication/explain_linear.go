package replication

import (
	"slices"

	"kvd/replication/cas"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// explainRound is the part of an explanation that identifies the partition leader. It asks each
// owner for the last round that it has promised.
type explainRound struct {
	wire.ExplainedRound
	asked []ring.NodeID // owners that have not responded
}

func (e *explainOp) askRound(c *Core) {
	e.round = &explainRound{asked: slices.Clone(c.place.Writers(e.part))}
	e.waiting += len(e.round.asked)
	m := cas.Message{Kind: cas.Confirm, ID: e.id} // round 0 is rejected with the promised round
	for _, id := range c.place.Writers(e.part) {
		if id == c.self {
			c.answerLeader(id, e.part, m)
			continue
		}
		c.send(id, ClassRequest, &peerMessage{kind: peerCas, part: e.part, body: m.AppendTo(nil)})
	}
}

// promised records an owner's promise.
func (e *explainOp) promised(c *Core, from ring.NodeID, m *cas.Message) {
	r := e.round
	at := slices.Index(r.asked, from)
	if at < 0 {
		return
	}
	r.asked = slices.Delete(r.asked, at, at+1)
	if m.Last > r.Round {
		r.ExplainedRound = wire.ExplainedRound{Round: m.Last}
	}
	holder, isKnown := c.place.ByNumber(m.Holder.Node())
	if m.Last == r.Round && isKnown {
		r.Holder, r.Votes = holder.ID, append(r.Votes, from)
	}
	if e.waiting--; e.waiting == 0 {
		e.finish(c)
	}
}
