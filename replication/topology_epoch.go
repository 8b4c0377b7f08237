package replication

import (
	"time"

	"kvd/replication/register"
	"kvd/replication/ring"
)

// Two nodes that disagree on the owners of a partition must not cooperate on it. This file detects
// such disagreement from the epoch in each message, and exchanges the topology to resolve it.
// topology_apply.go applies a newer topology.

// askPause is the minimum time between requests for the topology.
const askPause = 50 * time.Millisecond

// stampOf returns the epoch for a message's header: the partition epoch if the message concerns one
// partition, and otherwise this node's topology epoch.
func (c *Core) stampOf(m *peerMessage) (stamp uint64, part ring.Partition, isAbout bool) {
	if part, isAbout = m.about(); isAbout {
		return c.place.Stamp(part), part, true
	}
	return c.place.Epoch, 0, false
}

// checkEpoch reports whether a message may be processed. If the epochs differ, the node with the
// older topology obtains the newer one. A request for a partition is then rejected with ackStale,
// so that the sender retries.
func (c *Core) checkEpoch(from ring.NodeID, m *peerMessage) bool {
	mine, part, isAbout := c.stampOf(m)
	switch {
	case m.epoch == mine || m.kind == peerGossip: // gossip carries its own topology version
		return true
	case m.epoch > mine:
		c.askTopology(from)
	default:
		c.sendTopology(from)
	}
	if !isAbout {
		// These cover all shared partitions, which depend on the topology.
		return m.kind != peerSummary && m.kind != peerRoots
	}
	c.Counts.WrongEpoch++
	answer := peerMessage{id: m.id, part: part, ack: ackStale}
	switch m.kind {
	case peerWrite:
		answer.kind = peerWriteAck
	case peerRead:
		answer.kind = peerReadAck
	case peerScan:
		answer.kind = peerPage
	case peerScanDigest:
		answer.kind = peerPageDigest
	case peerPull:
		answer.kind = peerPulled
	default:
		return false
	}
	c.send(from, ClassRequest, &answer)
	return false
}

// askTopology requests the topology from a node that has a newer one.
func (c *Core) askTopology(from ring.NodeID) {
	if c.now.Since < c.askNext {
		return
	}
	c.askNext = c.now.Since + askPause
	c.send(from, ClassRequest, &peerMessage{kind: peerTopology})
}

// sendTopology sends the current topology to a node, unless it was already sent on this connection.
func (c *Core) sendTopology(to ring.NodeID) {
	if l := c.link(to); l.told < c.known.Turn {
		l.told = c.known.Turn
		c.send(to, ClassRequest, &peerMessage{kind: peerTopology, body: c.encoded})
	}
}

// notifyFormerMember sends the topology to a non-member, so that a removed node learns of its
// removal.
func (c *Core) notifyFormerMember(to ring.NodeID) {
	if c.place.Epoch > 1 {
		c.sendTopologyAcross(to)
	}
}

// topologyMessage applies a peer's topology. An empty message is a request for this node's
// topology.
func (c *Core) topologyMessage(from ring.NodeID, m *peerMessage) {
	if len(m.body) == 0 {
		c.link(from).told = 0 // an earlier copy may have been lost
		c.sendTopology(from)
		return
	}
	v, err := register.DecodeValue(m.body)
	if err == nil {
		err = c.applyTopology(v)
	}
	if err != nil {
		c.Counts.Malformed++
		return
	}
	if l := c.links[from]; l != nil {
		l.told = max(l.told, v.Turn)
	}
}
