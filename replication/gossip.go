package replication

import (
	"math"
	"time"

	"kvd/replication/internal/gossip"
	"kvd/replication/ring"
)

// The part of the core that carries what Membership decides.

func (c *Core) newMembership(ids []ring.NodeID) *Membership {
	m := gossip.New(c.self, ids, c.cfg.Incarnation, c.cfg.GossipInterval, c.cfg.Rand)
	m.SetConfirmation(!c.cfg.off.confirm)
	m.SetUndecided(!c.ready)
	return m
}

func (c *Core) verdict(id ring.NodeID) Verdict      { return c.members.Verdict(id) }
func (c *Core) incarnationOf(id ring.NodeID) uint32 { return c.members.Incarnation(id) }
func (c *Core) heard(id ring.NodeID)                { c.members.Heard(c.now.Since, id) }
func (c *Core) nextGossip() time.Duration           { return c.members.Next() }

func (c *Core) tickGossip() {
	if c.now.Since < c.members.Next() {
		return
	}
	c.queryingIncarnation = c.queryingIncarnation && c.now.Since < c.cfg.FreshWait
	c.confirmIncarnation()
	for _, id := range c.members.Tick(c.now.Since) {
		c.sendGossip(id, true)
	}
}

func (c *Core) sendGossip(to ring.NodeID, wantReply bool) {
	if c.ready { // it may have been raised since
		c.members.SetIncarnation(c.replica.Incarnation())
	}
	c.members.SetEmpty(c.cfg.Empty && c.replica.ObjectsWritten() == 0)
	for number, incarnation := range c.replica.KnownIncarnations() {
		c.members.NoteIncarnation(number, incarnation)
	}
	// In place of an id it has the turn of the topology: older versions say and read nothing there.
	c.send(to, ClassGossip, &peerMessage{kind: peerGossip, id: c.known.Turn,
		body: c.members.Gossip(nil, wantReply)})
}

// gossip takes in a table. A node that others know in a later life than it knows itself has lost
// its disk, and goes on as the one after that.
func (c *Core) gossip(from ring.NodeID, m *peerMessage) {
	rows, wantReply, err := gossip.Decode(m.body)
	if err != nil {
		c.Counts.Malformed++
		return
	}
	c.link(from).showsVersion(m.id == 0)
	if m.id > c.known.Turn { // who is behind asks, so that it gets the topology once
		c.askTopology(from)
		c.heardTurn = max(c.heardTurn, m.id)
	}
	if gossip.HasNoEarlierData(rows, from.Number(), c.self.Number()) {
		c.markInSync(from, c.sync.shared[from]...)
	}
	own := c.members.Receive(c.now.Since, from, rows)
	if wantReply {
		c.sendGossip(from, false)
	} else {
		c.link(from).replied(c.now.Since)
	}
	if own > 0 {
		c.noteEarlierIncarnation()
	}
	mine := c.replica.Incarnation()
	later := own > mine || own == mine && !c.ready
	if later && own < math.MaxUint32 && own >= c.minIncarnation {
		c.Counts.LivesForgotten++
		c.ready, c.minIncarnation = false, own+1
	}
	if c.queryingIncarnation && !wantReply { // an answer to a question of ours
		c.answeredBy[from] = true
	}
	c.checkIncarnationQuery()
}

// checkIncarnationQuery goes on with this life when all others have told what they know of it, and
// this node has the topology that they have. By an older one it might take writes for partitions
// that it holds no more: its copy would be left there for nobody.
func (c *Core) checkIncarnationQuery() {
	if len(c.answeredBy) >= len(c.links) && c.known.Turn >= c.heardTurn {
		c.queryingIncarnation = false
	}
	c.confirmIncarnation()
}

// confirmIncarnation makes it durable in which of its lives this node is, once there is nobody left
// to ask. It gives out no dots before. The only member of a new cluster is ready from the start,
// but has to record that too, or its next start would wait for the nodes that have joined since.
func (c *Core) confirmIncarnation() {
	if c.ready && !c.cfg.Fresh || c.queryingIncarnation || c.raising {
		return
	}
	c.raising = true
	c.do(&Work{Kind: WorkIncarnation, For: forIncarnation,
		Number: max(c.minIncarnation, c.replica.Incarnation())})
}

func (c *Core) incarnationRaised(w *Work) {
	c.raising = false
	if w.Result.Err != nil {
		return // the next gossip tries again
	}
	c.ready, c.cfg.Fresh = w.Number >= c.minIncarnation, false
	if c.ready {
		c.members.SetUndecided(false)
	}
	c.confirmIncarnation()
}
