package replication

import (
	"slices"

	"kvd/replication/ring"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// Read repair: a read that finds stale replicas writes the merged object to them.

// isHeld reports whether the replicas in the given states suffice for a later read to find the
// merged object. While the partition moves, that takes a quorum of both the old and the new
// replicas. A read with R = 1 gives no such guarantee, so the result is then always true.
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

// repair sends the merged object to the stale replicas. While the partition moves, it also sends it
// to as many further replicas as isHeld requires.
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
			// A stale fallback replica is not repaired: without a hint, the object would stay there
			// forever.
			a.state = askedCurrent
		default:
			g.sendRepair(c, a, encoded)
		}
	}
	if g.need == 1 {
		g.end(c, g.success(c)) // with R = 1 the response need not wait for the repair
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

// sendRepair sends the merged object to one replica.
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

// repaired handles the outcome of the repair of one replica.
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

// restartIfRepairStuck restarts the read if a repair has failed or is unacknowledged and there are
// enough other replicas. It excludes the replicas that have failed, and queries silent ones last.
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
