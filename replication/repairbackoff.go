package replication

import (
	"math"
	"time"

	"kvd/replication/ring"
)

// repairBackoff is what a core remembers of a node that was brought what it lacks, until it has
// taken it.
//
// While it has not answered nothing more is looked for: it would be sent the same again. One that
// takes nothing, because its disk is full, most likely, is brought a single object after a pause,
// each time a longer one; and for each object that it takes, also from a client, two more. So it
// has what it lacks soon after there is room, and little is sent in vain.
type repairBackoff struct {
	waiting  int           // objects that trees have brought, without an answer
	heard    time.Duration // when the last answer came, or the first of them went
	failures int           // in a row
	full     time.Duration // when it last had no room
	pause    time.Duration // behind the next try; 0: it takes what comes
	until    time.Duration // no try before
	credit   int           // objects that it may be brought
}

const (
	minBackoff       = time.Second
	maxBackoff       = 16 * time.Second
	backoffFailures  = 32               // not for want of room: it is not about single objects
	backoffEndCredit = 256              // objects that it may be brought
	repairAckTimeout = 10 * time.Second // without an answer: as if it had refused
)

// isBackingOff reports whether there is no sense in looking for what a node lacks.
func (c *Core) isBackingOff(id ring.NodeID) bool {
	r := c.sync.backoffs[id]
	if r == nil {
		return false
	}
	if r.waiting > 0 && c.link(id).since <= r.heard { // or they are lost with the connection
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

// repairCredit is how many objects a node may be brought now.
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

// spendRepairCredit notes that objects are on their way to a node.
func (c *Core) spendRepairCredit(id ring.NodeID, objects int) {
	if r := c.sync.backoffs[id]; r != nil {
		r.credit = max(r.credit-objects, 0)
	}
}

// awaitRepairAcks notes that trees have brought a node some objects.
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

// noteWriteAck takes in what a node made of a write. What trees have brought has no id.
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

// noteRepairRejected is told that a node has not taken what it was brought.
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
