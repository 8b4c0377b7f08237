package replication

import (
	"time"

	"kvd/replication/ring"
)

// A peer that is killed, stopped or cut off sends no notice. Its connection times out after 5 s and
// gossip declares it down later still, but by then clients have given up and repeated their writes.
// So a node probes every peer that a request has been waiting for, and ends the request when the
// peer stays silent.
//
// A probe is a gossip message that asks for a reply. Every released version replies, without disk
// I/O and ahead of queued requests, so a peer that is only slow or busy with large values is never
// taken for dead. Only replies count: a peer that can send but not receive completes no request.
const (
	// probeInterval is how long a request waits before the first probe, and the time between two.
	probeInterval = 200 * time.Millisecond
	// probeTimeout is how long probes go unanswered until the peer is unresponsive.
	probeTimeout = 2 * time.Second
	// reconnectGrace is how long a response may still arrive after the connection that carried the
	// request has ended: responses travel on the peer's own connection.
	reconnectGrace = 500 * time.Millisecond
)

// liveness is what probes have found out about one peer.
type liveness struct {
	isProbing bool          // a probeOp is running
	repliedAt time.Duration // of the last reply to a probe or a request
	silence   time.Duration // for how long probes have gone unanswered
}

// replied records a completed round trip to the peer.
func (l *liveness) replied(now time.Duration) { l.repliedAt, l.silence = now, 0 }

// probeOp probes one peer until it replies, or until it is unresponsive and disconnected.
type probeOp struct {
	id   uint64
	peer ring.NodeID
	sent time.Duration // the last probe
}

// probe starts probing a peer, unless its state is known already.
func (c *Core) probe(id ring.NodeID) {
	l := c.links[id]
	if l == nil || l.isProbing || c.now.Since < l.repliedAt+probeInterval ||
		!l.up && l.silence >= probeTimeout {
		return
	}
	l.isProbing = true
	p := &probeOp{id: c.newID(), peer: id}
	c.begin(p.id, p)
	p.send(c)
}

func (p *probeOp) send(c *Core) {
	p.sent = c.now.Since
	c.sendGossip(p.peer, true)
	c.wakeAt(p.id, p.sent+probeInterval)
}

func (p *probeOp) wake(c *Core) {
	l := c.links[p.peer]
	if l == nil {
		c.end(p.id) // the peer has left the cluster
		return
	}
	hasReplied := l.repliedAt >= p.sent
	if !hasReplied {
		// A much longer interval means that this node was paused itself: the reply may be waiting.
		l.silence += min(c.now.Since-p.sent, 2*probeInterval)
	}
	if hasReplied || !l.up && l.silence >= probeTimeout {
		l.isProbing = false
		c.end(p.id)
		return
	}
	p.send(c)
}

// isUnresponsive reports whether a peer has ignored probes for probeTimeout. It starts probing, so
// a caller asks again every probeInterval while it waits.
func (c *Core) isUnresponsive(id ring.NodeID) bool {
	c.probe(id)
	return c.link(id).silence >= probeTimeout
}

// isResponseLost reports whether there is no point in waiting any longer for the response to a
// request that was sent to a peer. The peer may have executed the request.
func (c *Core) isResponseLost(from ring.NodeID, sent time.Duration) bool {
	if from == c.self || c.now.Since < sent+probeInterval {
		return false
	}
	changed := c.link(from).since
	return c.isUnresponsive(from) || changed > sent && c.now.Since >= changed+reconnectGrace
}

// lacksQuorum reports whether so many owners of a partition are unresponsive that the others are no
// majority.
func (c *Core) lacksQuorum(part ring.Partition) bool {
	var responsive []ring.Held
	for _, id := range c.place.Writers(part) {
		if !c.isUnresponsive(id) {
			responsive = append(responsive, ring.Held{Node: id, Owner: id})
		}
	}
	_, isEnough := c.place.Enough(part, ring.Quorum, responsive)
	return !isEnough
}
