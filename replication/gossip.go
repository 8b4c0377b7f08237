package replication

import (
	"math"
	"time"

	"kvd/replication/internal/gossip"
	"kvd/replication/ring"
)

// This file connects gossip.Membership to the network, and uses gossip to determine the incarnation
// of a node that has started with an empty disk.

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
	if c.ready { // the replica may have raised it
		c.members.SetIncarnation(c.replica.Incarnation())
	}
	c.members.SetEmpty(c.cfg.Empty && c.replica.ObjectsWritten() == 0)
	for number, incarnation := range c.replica.KnownIncarnations() {
		c.members.NoteIncarnation(number, incarnation)
	}
	// The message ID carries the topology version. Older releases neither set nor read it.
	c.send(to, ClassGossip, &peerMessage{kind: peerGossip, id: c.known.Turn,
		body: c.members.Gossip(nil, wantReply)})
}

// gossip merges a peer's table. If the peer knows a later incarnation of this node than the node
// itself, the node has lost its disk, and continues with the incarnation after that one.
func (c *Core) gossip(from ring.NodeID, m *peerMessage) {
	rows, wantReply, err := gossip.Decode(m.body)
	if err != nil {
		c.Counts.Malformed++
		return
	}
	c.link(from).showsVersion(m.id == 0)
	if m.id > c.known.Turn { // the outdated node asks, so that it gets only one copy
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
	if c.queryingIncarnation && !wantReply { // a response to this node's gossip
		c.answeredBy[from] = true
	}
	c.checkIncarnationQuery()
}

// checkIncarnationQuery ends the query for earlier incarnations when all peers have responded and
// this node has the latest topology that they know. With an older topology it might accept writes
// for partitions that it no longer owns, which no other node would ever read.
func (c *Core) checkIncarnationQuery() {
	if len(c.answeredBy) >= len(c.links) && c.known.Turn >= c.heardTurn {
		c.queryingIncarnation = false
	}
	c.confirmIncarnation()
}

// confirmIncarnation makes the node's incarnation durable once the query has ended. The node
// assigns no dots until then. The only member of a new cluster is ready from the start, but must
// confirm too, or its next start would wait for the nodes that have joined since.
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
