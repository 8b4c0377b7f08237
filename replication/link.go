package replication

import (
	"time"

	"kvd/replication/ring"
)

// link is this node's state for one peer. It estimates the peer's response time as TCP does (RFC
// 6298). The mean plus four mean deviations is near the 95th percentile on a typical network.
type link struct {
	liveness
	up          bool
	since       time.Duration // when it connected, disconnected or joined
	mean        time.Duration // response time; 0 before the first response
	deviation   time.Duration
	equal       time.Duration     // when the Merkle trees were last equal; 0: never
	outstanding int               // requests without a response
	burst       int               // requests that were sent at burstAt
	burstAt     time.Duration     // time of the latest request
	lastAnswer  time.Duration     // last response, or first request since then
	inSync      ring.PartitionSet // see Core.isInSyncWith
	// broke is the peer's incarnation when the connection broke after inSync was set, or 0.
	broke        uint32
	standing     standing      // whether the peer accepts this node
	pullAt       time.Duration // earliest stream request that the peer allows
	nextPullSlot time.Duration // see Core.nextPullSlot
	told         uint64        // topology version that the peer is known to have
	older        bool          // the peer's release supports only fixed member lists
	// unheard: the peer has not gossiped since the last disconnect, so older may be stale.
	unheard  bool
	replaced bool // the peer runs on a disk that has been replaced
}

func newLink() *link { return &link{} }

// showsVersion records which release the peer runs.
func (l *link) showsVersion(older bool) { l.older, l.unheard = older, false }

// link returns the state for a peer. For a former member, which an operation in progress may still
// refer to, it returns a throwaway value.
func (c *Core) link(id ring.NodeID) *link {
	if l := c.links[id]; l != nil {
		return l
	}
	return newLink()
}

const (
	hedgeFloor   = 1 * time.Millisecond   // a shorter delay is normal
	hedgeUnknown = 50 * time.Millisecond  // before anything was measured
	hedgeCeiling = 500 * time.Millisecond // the longest wait before hedging
)

// answered updates the estimate with one response time.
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

// hedgeDelay returns how long to wait for a response before another node is tried.
func (l *link) hedgeDelay() time.Duration {
	if l.mean == 0 {
		return hedgeUnknown
	}
	return min(max(l.mean+4*l.deviation, hedgeFloor), hedgeCeiling)
}

// hintable reports whether an owner should store hints for a node. It stops when the node has been
// disconnected for Config.HintAge.
func (c *Core) hintable(id ring.NodeID) bool {
	l := c.links[id]
	return !c.cfg.off.hints && l != nil && (l.up || c.now.Since-l.since < c.cfg.HintAge)
}

// silentAfter is how long a node may leave requests without a response before it is queried last.
const silentAfter = 250 * time.Millisecond

// silent reports whether requests or probes have gone without a response for more than silentAfter.
func (l *link) silent(now time.Duration) bool {
	return l.outstanding > 0 && now-l.lastAnswer > silentAfter || l.silence > silentAfter
}

// isResponsive reports whether a node is reachable and not silent.
func (c *Core) isResponsive(id ring.NodeID) bool {
	return c.reachable(id) && (id == c.self || !c.links[id].silent(c.now.Since))
}

// maxBurst is the approximate number of requests that fit in one or two packets.
const maxBurst = 32

// cost returns the expected response time, by which replicas are ranked. Requests sent at this
// instant do not count: one more would share their packet, whereas another replica would need its
// own.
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

// settled ends an outstanding request. took is its response time, or negative if it was abandoned.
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
	return hedgeCeiling // a local read, possibly from the object store
}
