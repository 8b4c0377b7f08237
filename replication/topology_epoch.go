package replication

import (
	"time"

	"kvd/replication/register"
	"kvd/replication/ring"
)

// Nodes that know different owners of a partition do nothing together that is about it. Here is how
// they notice, and come to know the same: topology_apply.go says what follows from that.

// askPause is the time between two questions for the topology.
const askPause = 50 * time.Millisecond

// stampOf returns what the head of a message bears: the stamp of the partition that it is about, or
// the epoch of this node.
func (c *Core) stampOf(m *peerMessage) (stamp uint64, part ring.Partition, isAbout bool) {
	if part, isAbout = m.about(); isAbout {
		return c.place.Stamp(part), part, true
	}
	return c.place.Epoch, 0, false
}

// checkEpoch reports whether a message can be acted on. If not, whoever is behind gets the
// topology, and who waits for an answer is told to ask again.
func (c *Core) checkEpoch(from ring.NodeID, m *peerMessage) bool {
	mine, part, isAbout := c.stampOf(m)
	switch {
	case m.epoch == mine || m.kind == peerGossip: // that tells by itself what it is about
		return true
	case m.epoch > mine:
		c.askTopology(from)
	default:
		c.sendTopology(from)
	}
	if !isAbout {
		// These sum up all partitions that both own.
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

// askTopology asks a node for its topology, which is later than the one here.
func (c *Core) askTopology(from ring.NodeID) {
	if c.now.Since < c.askNext {
		return
	}
	c.askNext = c.now.Since + askPause
	c.send(from, ClassRequest, &peerMessage{kind: peerTopology})
}

// sendTopology sends a node the topology in force, unless that has been sent on this connection.
func (c *Core) sendTopology(to ring.NodeID) {
	if l := c.link(to); l.told < c.known.Turn {
		l.told = c.known.Turn
		c.send(to, ClassRequest, &peerMessage{kind: peerTopology, body: c.encoded})
	}
}

// notifyFormerMember sends the topology to who was a member: it is to learn that it is none any
// more.
func (c *Core) notifyFormerMember(to ring.NodeID) {
	if c.place.Epoch > 1 {
		c.tellLine(to)
	}
}

// topologyMessage takes in the topology of another node, or gives it this one's.
func (c *Core) topologyMessage(from ring.NodeID, m *peerMessage) {
	if len(m.body) == 0 {
		c.link(from).told = 0 // it may have got lost
		c.sendTopology(from)
		return
	}
	v, err := register.DecodeValue(m.body)
	if err == nil {
		err = c.adopt(v)
	}
	if err != nil {
		c.Counts.Malformed++
		return
	}
	if l := c.links[from]; l != nil {
		l.told = max(l.told, v.Turn)
	}
}
