package replication

import (
	"time"

	"kvd/replication/ring"
)

// link is what a core knows of the way to a peer. The estimate of its answer times is that of TCP
// (RFC 6298): mean and mean deviation, whose sum with weight 4 lies near the 95th percentile of
// what is usual on a network.
type link struct {
	liveness
	up          bool
	since       time.Duration // when it came up or broke, or the peer joined
	mean        time.Duration // of the time to an answer; 0 before the first
	deviation   time.Duration
	equal       time.Duration     // when the trees were last found equal, 0: never
	outstanding int               // requests sent and not answered
	burst       int               // of these, those that were sent at one instant:
	burstAt     time.Duration     // the last at which any was
	lastAnswer  time.Duration     // when an answer came, or the first request without one went
	inSync      ring.PartitionSet // of which this node has had, in this life, what the peer has
	// the peer's life in which the connection broke after it; 0: none
	broke        uint32
	standing     standing      // what the peer makes of this node
	pullAt       time.Duration // when the peer wants to be asked for more of a partition
	nextPullSlot time.Duration // when the next pull has its turn that has none yet
	told         uint64        // the turn of the topology that the peer has, as far as is known
	older        bool          // the peer runs a version that knows of lists only
	// the connection broke since it last showed which version it runs
	unheard  bool
	replaced bool // another disk has taken the place of the one that the peer has
}

func newLink() *link { return &link{} }

// showsVersion is told of a message that says which version the peer runs.
func (l *link) showsVersion(older bool) { l.older, l.unheard = older, false }

// link returns what is known of the way to a node. There is none to who is no member any more, but
// operations that began before may still ask.
func (c *Core) link(id ring.NodeID) *link {
	if l := c.links[id]; l != nil {
		return l
	}
	return newLink()
}

const (
	hedgeFloor   = 1 * time.Millisecond   // sooner is no sign of trouble
	hedgeUnknown = 50 * time.Millisecond  // before anything was measured
	hedgeCeiling = 500 * time.Millisecond // later than this nobody wants to wait
)

// answered takes in how long an answer took.
func (l *link) answered(now, took time.Duration) {
	l.lastAnswer = now
	l.replied(now)
	if l.mean == 0 {
		l.mean, l.deviation = took, took/2
		return
	}
	diff := took - l.mean
	l.mean += diff / 8
	if diff < 0 {
		diff = -diff
	}
	l.deviation += (diff - l.deviation) / 4
}

// hedgeDelay is how long to wait for an answer before somebody else is asked.
func (l *link) hedgeDelay() time.Duration {
	if l.mean == 0 {
		return hedgeUnknown
	}
	return min(max(l.mean+4*l.deviation, hedgeFloor), hedgeCeiling)
}

// hintable reports whether an owner makes hints for a node: not when it has been away for long.
func (c *Core) hintable(id ring.NodeID) bool {
	l := c.links[id]
	return !c.cfg.off.hints && l != nil && (l.up || c.now.Since-l.since < c.cfg.HintAge)
}

// silentAfter is when a node that owes answers is asked last.
const silentAfter = 250 * time.Millisecond

// silent reports whether a node has left requests or probes unanswered for unusually long.
func (l *link) silent(now time.Duration) bool {
	return l.outstanding > 0 && now-l.lastAnswer > silentAfter || l.silence > silentAfter
}

// isResponsive reports whether a node can be reached and is not silent.
func (c *Core) isResponsive(id ring.NodeID) bool {
	return c.reachable(id) && (id == c.self || !c.links[id].silent(c.now.Since))
}

// maxBurst is how many requests share a packet or two.
const maxBurst = 32

// cost orders replicas by how soon they are likely to answer. Requests of this instant do not count
// against a replica: one more goes in the same packet, and another replica would need its own.
func (l *link) cost(now time.Duration) time.Duration {
	if l.silent(now) {
		return time.Hour
	}
	waiting := l.outstanding
	if l.burstAt == now {
		waiting -= min(l.burst, maxBurst, waiting)
	}
	return (l.mean + time.Microsecond) * time.Duration(1+waiting)
}

func (c *Core) sent(to ring.NodeID) {
	if l := c.links[to]; l != nil {
		if l.outstanding == 0 {
			l.lastAnswer = c.now.Since
		}
		if l.burstAt != c.now.Since {
			l.burst, l.burstAt = 0, c.now.Since
		}
		l.outstanding++
		l.burst++
	}
}

// settled counts a request as answered, after took, or as given up when took is below 0.
func (c *Core) settled(node ring.NodeID, took time.Duration) {
	l := c.links[node]
	if l == nil {
		return
	}
	l.outstanding = max(l.outstanding-1, 0)
	if took >= 0 {
		l.answered(c.now.Since, took)
	}
}

func (c *Core) hedgeDelay(node ring.NodeID) time.Duration {
	if l := c.links[node]; l != nil {
		return l.hedgeDelay()
	}
	return hedgeCeiling // this node's own disk, or its object store
}
