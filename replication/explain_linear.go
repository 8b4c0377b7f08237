package replication

import (
	"slices"

	"kvd/replication/cas"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// explainRound is the part of an explanation about who decides: the owners are asked for the last
// round that they have promised.
type explainRound struct {
	wire.ExplainedRound
	asked []ring.NodeID // who have not answered
}

func (e *explainOp) askRound(c *Core) {
	e.round = &explainRound{asked: slices.Clone(c.place.Writers(e.part))}
	e.waiting += len(e.round.asked)
	m := cas.Message{Kind: cas.Confirm, ID: e.id} // round 0 is nobody's, so they say which is
	for _, id := range c.place.Writers(e.part) {
		if id == c.self {
			c.answerLeader(id, e.part, m)
			continue
		}
		c.send(id, ClassRequest, &peerMessage{kind: peerCas, part: e.part, body: m.AppendTo(nil)})
	}
}

// promised takes in what an owner has promised.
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
