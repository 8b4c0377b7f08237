package replication

import (
	"slices"

	"kvd/replication/ring"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// A read brings the replicas up to date that it finds behind.

// isHeld reports whether enough nodes hold what was found, those in a state, that a later read
// finds it too: while the partition moves, of the owners before and of those after. A read of one
// replica promises nothing of that kind.
func (g *getOp) isHeld(c *Core, states ...askedState) bool {
	move := c.place.Move(g.part)
	if move == nil || !move.Moving() || g.need == 1 || len(g.merged.Clock) == 0 {
		return true
	}
	var holds []ring.Held
	for i := range g.asked {
		if a := &g.asked[i]; slices.Contains(states, a.state) {
			holds = append(holds, ring.Held{Node: a.node, Owner: a.node})
		}
	}
	_, enough := c.place.Enough(g.part, g.op.Level, holds)
	return enough
}

// repair sends what they lack to the replicas that are behind and, while the partition moves, to as
// many others as are to hold it.
func (g *getOp) repair(c *Core, digest uint64) {
	if !g.merged.Fits() {
		g.end(c, wire.AppendOpError(nil, wire.ErrTooManySiblings, false))
		return
	}
	g.merging = true
	c.wakeAt(g.id, c.now.Since+silentAfter)
	encoded := g.merged.AppendTo(nil)
	for i := range g.asked {
		a := &g.asked[i]
		switch {
		case a.state != askedAnswered:
		case a.digest == digest || !c.place.Owns(a.node, g.part):
			// A stand-in that has less is left as it is: nobody would ever fetch it there.
			a.state = askedCurrent
		default:
			g.sendRepair(c, a, encoded)
		}
	}
	if g.need == 1 {
		g.end(c, g.success(c)) // nothing is promised that a repair would keep
		return
	}
	for _, id := range c.place.Writers(g.part) {
		if g.isHeld(c, askedCurrent, askedRepairing) {
			break
		}
		if g.of(id) == nil && c.reachable(id) {
			g.asked = append(g.asked, asked{node: id})
			g.sendRepair(c, &g.asked[len(g.asked)-1], encoded)
		}
	}
	g.checkRepairs(c)
}

// sendRepair sends a replica what was found.
func (g *getOp) sendRepair(c *Core, a *asked, encoded []byte) {
	a.state, a.sent = askedRepairing, c.now.Since
	if a.node == c.self {
		c.do(&Work{Kind: WorkMerge, For: forRepair, ID: g.id, Part: g.part, Key: g.op.Key,
			Object: g.merged, Durability: durabilityOfRepair})
		return
	}
	c.Counts.RepairsSent++
	c.send(a.node, ClassRequest, &peerMessage{kind: peerWrite, id: g.id, flags: flagRepair,
		durability: durabilityOfRepair, key: g.op.Key, object: encoded})
}

func (g *getOp) localRepair(c *Core, w *Work) {
	if w.Result.Err == nil && !w.Result.Durable {
		return
	}
	a := ackOK
	if w.Result.Err != nil {
		a = ackFailed
	}
	g.repaired(c, c.self, a)
}

// repaired is told how a repair went.
func (g *getOp) repaired(c *Core, node ring.NodeID, a ack) {
	if r := g.of(node); r != nil && r.state == askedRepairing {
		r.state = askedCurrent
		if a != ackOK {
			r.state = askedFailed
			g.failing = append(g.failing, node)
		}
		g.checkRepairs(c)
	}
}

func (g *getOp) checkRepairs(c *Core) {
	current, possible := 0, 0
	for i := range g.asked {
		switch g.asked[i].state {
		case askedCurrent:
			current++
			possible++
		case askedRepairing:
			possible++
		}
	}
	switch {
	case current >= g.need && (g.isHeld(c, askedCurrent) || current == possible && !g.op.Strict):
		g.end(c, g.success(c))
	case g.restartIfRepairStuck(c):
	case possible < g.need || current == possible:
		c.Counts.Unavailable++
		g.end(c, wire.AppendOpError(nil, &wire.UnavailableError{Need: g.need, Got: current}, false))
	}
}

// restartIfRepairStuck begins the read anew when a replica does not take what it lacks and there
// are enough others. Who has failed to is not asked any more, who is silent only after the others.
func (g *getOp) restartIfRepairStuck(c *Core) bool {
	stuck := func(id ring.NodeID) bool {
		a := g.of(id)
		return a != nil && a.state == askedRepairing &&
			(c.now.Since >= a.sent+silentAfter || !c.reachable(id))
	}
	failed := func(id ring.NodeID) bool { return slices.Contains(g.failing, id) }
	if !slices.ContainsFunc(g.asked,
		func(a asked) bool { return stuck(a.node) || failed(a.node) }) {
		return false
	}
	var order, last []ring.NodeID
	for _, id := range c.readOrder(g.part, g.op.Strict || c.cfg.off.sloppy) {
		switch {
		case stuck(id):
			last = append(last, id)
		case !failed(id):
			order = append(order, id)
		}
	}
	if len(order) < g.need {
		return false
	}
	g.cancel(c)
	g.asked, g.left, g.merging, g.merged = nil, append(order, last...), false, version.Object{}
	g.begin(c)
	return true
}
