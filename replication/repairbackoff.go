package replication

import (
	"math"
	"time"

	"kvd/replication/ring"
)

// repairBackoff limits the repair traffic to one node, from hinted handoff and anti-entropy.
//
// While anti-entropy writes to the node are unacknowledged, no new round starts, because it would
// send the same objects again. A node that rejects writes, usually because its disk is full, is
// probed with a single object after exponentially growing pauses. Each write that it accepts,
// including a client's, earns it credit for two more. It therefore catches up soon after it has
// space again, and little is sent in vain.
type repairBackoff struct {
	waiting  int           // unacknowledged anti-entropy writes
	heard    time.Duration // time of the last acknowledgment, or of the first send
	failures int           // consecutive rejections
	full     time.Duration // when it last reported a full disk
	pause    time.Duration // pause after the next probe; 0 if not backing off
	until    time.Duration // earliest time of the next probe
	credit   int           // repair writes that may be sent
}

const (
	minBackoff = time.Second
	maxBackoff = 16 * time.Second
	// consecutive rejections other than ackFull that start a backoff
	backoffFailures  = 32
	backoffEndCredit = 256              // credit at which the backoff ends
	repairAckTimeout = 10 * time.Second // a longer wait counts as a rejection
)

// isBackingOff reports whether anti-entropy must skip a node.
func (c *Core) isBackingOff(id ring.NodeID) bool {
	r := c.sync.backoffs[id]
	if r == nil {
		return false
	}
	if r.waiting > 0 && c.link(id).since <= r.heard { // else they were lost with the connection
		if c.now.Since < r.heard+repairAckTimeout {
			return true
		}
		r.stop(c.now.Since)
	}
	r.waiting = 0
	return r.pause > 0 && r.credit == 0 && c.now.Since < r.until
}

// stop begins a pause.
func (r *repairBackoff) stop(now time.Duration) {
	if r.pause == 0 || r.credit > 0 {
		r.pause = max(r.pause, minBackoff)
		r.until, r.credit = now+r.pause, 0
	}
}

// repairCredit returns the number of repair writes that may be sent to a node now.
func (c *Core) repairCredit(id ring.NodeID) int {
	r := c.sync.backoffs[id]
	if r == nil || r.pause == 0 {
		return math.MaxInt
	}
	if r.credit == 0 && c.now.Since >= r.until {
		r.credit, r.until = 1, c.now.Since+r.pause
		r.pause = min(2*r.pause, maxBackoff)
	}
	return r.credit
}

// spendRepairCredit records that repair writes have been sent to a node.
func (c *Core) spendRepairCredit(id ring.NodeID, objects int) {
	if r := c.sync.backoffs[id]; r != nil {
		r.credit = max(r.credit-objects, 0)
	}
}

// awaitRepairAcks records that anti-entropy has sent objects to a node.
func (c *Core) awaitRepairAcks(id ring.NodeID, objects int) {
	if objects == 0 {
		return
	}
	r := c.backoffOf(id)
	if r.waiting == 0 {
		r.heard = c.now.Since
	}
	r.waiting += objects
}

func (c *Core) backoffOf(id ring.NodeID) *repairBackoff {
	r := c.sync.backoffs[id]
	if r == nil {
		r = new(repairBackoff)
		c.sync.backoffs[id] = r
	}
	return r
}

// noteWriteAck updates a node's backoff from its response to any write. Anti-entropy writes have
// the message ID 0.
func (c *Core) noteWriteAck(id ring.NodeID, m *peerMessage) {
	r := c.sync.backoffs[id]
	if r != nil && m.id == 0 {
		r.waiting, r.heard = max(r.waiting-1, 0), c.now.Since
	}
	switch {
	case m.ack != ackOK && m.id == 0:
		c.noteRepairRejected(id, m.ack)
	case m.ack == ackOK && r != nil:
		r.failures = 0
		if r.credit += 2; r.credit >= backoffEndCredit {
			r.pause = 0
		}
		if r.pause == 0 && r.waiting == 0 {
			delete(c.sync.backoffs, id)
		}
	}
}

// noteRepairRejected records that a node has rejected a repair write.
func (c *Core) noteRepairRejected(id ring.NodeID, a ack) {
	r := c.backoffOf(id)
	r.failures++
	if a == ackFull {
		r.full = c.now.Since
	}
	if a == ackFull || r.failures >= backoffFailures {
		r.stop(c.now.Since)
	}
}
