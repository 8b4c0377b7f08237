package env

import (
	"slices"
	"time"

	"kvd/replication/internal/gossip"
	"kvd/replication/ring"
)

// Link is this node's state for one peer. It estimates the peer's response time as TCP does (RFC
// 6298). The mean plus four mean deviations is near the 95th percentile on a typical network.
type Link struct {
	probeState
	Up           bool
	Since        time.Duration // when it connected, disconnected or joined
	Mean         time.Duration // response time; 0 before the first response
	deviation    time.Duration
	EqualAt      time.Duration     // when the Merkle trees were last equal; 0: never
	Outstanding  int               // requests without a response
	burst        int               // requests that were sent at burstAt
	burstAt      time.Duration     // time of the latest request
	lastResponse time.Duration     // last response, or first request since then
	InSync       ring.PartitionSet // see repair.CatchUp.IsInSyncWith
	// BrokenIncarnation is the peer's incarnation when the connection broke after InSync was set,
	// or 0.
	BrokenIncarnation uint32
	Standing          Standing      // whether the peer accepts this node
	PullAt            time.Duration // earliest stream request that the peer allows
	NextPullSlot      time.Duration // earliest free slot for a stream request
	SentVersion       uint64        // topology version that the peer is known to have
	Older             bool          // the peer's release supports only fixed member lists
	// ReleaseStale is set if the peer has not gossiped since the last disconnect, so that Older may
	// be outdated.
	ReleaseStale bool
	Replaced     bool // the peer runs on a disk that has been replaced
}

func newLink() *Link { return &Link{} }

// NoteRelease records which release the peer runs.
func (l *Link) NoteRelease(older bool) { l.Older, l.ReleaseStale = older, false }

// Link returns the state for a peer. For a former member, which an operation in progress may still
// refer to, it returns a throwaway value.
func (e *Env) Link(id ring.NodeID) *Link {
	if l := e.Links[id]; l != nil {
		return l
	}
	return newLink()
}

const (
	hedgeFloor   = 1 * time.Millisecond   // a shorter delay is normal
	hedgeUnknown = 50 * time.Millisecond  // before anything was measured
	hedgeCeiling = 500 * time.Millisecond // the longest wait before hedging
)

// noteResponse updates the estimate with one response time.
func (l *Link) noteResponse(now, took time.Duration) {
	l.lastResponse = now
	l.Replied(now)
	if l.Mean == 0 {
		l.Mean, l.deviation = took, took/2
		return
	}
	diff := took - l.Mean
	l.Mean += diff / 8
	if diff < 0 {
		diff = -diff
	}
	l.deviation += (diff - l.deviation) / 4
}

// hedgeDelay returns how long to wait for a response before another node is tried.
func (l *Link) hedgeDelay() time.Duration {
	if l.Mean == 0 {
		return hedgeUnknown
	}
	return min(max(l.Mean+4*l.deviation, hedgeFloor), hedgeCeiling)
}

// Hintable reports whether an owner should store hints for a node. It stops when the node has been
// disconnected for Config.HintAge.
func (e *Env) Hintable(id ring.NodeID) bool {
	l := e.Links[id]
	return !e.Off.Hints && l != nil && (l.Up || e.Now.Since-l.Since < e.Config.HintAge)
}

// SilentAfter is how long a node may leave requests without a response before it is queried last.
const SilentAfter = 250 * time.Millisecond

// silent reports whether requests or probes have gone without a response for more than SilentAfter.
func (l *Link) silent(now time.Duration) bool {
	return l.Outstanding > 0 && now-l.lastResponse > SilentAfter || l.silence > SilentAfter
}

// IsResponsive reports whether a node is reachable and not silent.
func (e *Env) IsResponsive(id ring.NodeID) bool {
	return e.Reachable(id) && (id == e.Self || !e.Links[id].silent(e.Now.Since))
}

// MaxBurst is the approximate number of requests that fit in one or two packets.
const MaxBurst = 32

// Cost returns the expected response time, by which replicas are ranked. Requests sent at this
// instant do not count: one more would share their packet, whereas another replica would need its
// own.
func (l *Link) Cost(now time.Duration) time.Duration {
	if l.silent(now) {
		return time.Hour
	}
	waiting := l.Outstanding
	if l.burstAt == now {
		waiting -= min(l.burst, MaxBurst, waiting)
	}
	return (l.Mean + time.Microsecond) * time.Duration(1+waiting)
}

// RequestSent records an outstanding request to a peer. Each call needs a matching call of
// RequestDone.
func (e *Env) RequestSent(to ring.NodeID) {
	if l := e.Links[to]; l != nil {
		if l.Outstanding == 0 {
			l.lastResponse = e.Now.Since
		}
		if l.burstAt != e.Now.Since {
			l.burst, l.burstAt = 0, e.Now.Since
		}
		l.Outstanding++
		l.burst++
	}
}

// RequestDone ends an outstanding request. took is its response time, or negative if it was
// abandoned.
func (e *Env) RequestDone(node ring.NodeID, took time.Duration) {
	l := e.Links[node]
	if l == nil {
		return
	}
	l.Outstanding = max(l.Outstanding-1, 0)
	if took >= 0 {
		l.noteResponse(e.Now.Since, took)
	}
}

// HedgeDelay returns how long to wait for a node's response before another node is tried.
func (e *Env) HedgeDelay(node ring.NodeID) time.Duration {
	if l := e.Links[node]; l != nil {
		return l.hedgeDelay()
	}
	return hedgeCeiling // a local read, possibly from the object store
}

// Liveness returns the liveness state of a member according to gossip.
func (e *Env) Liveness(id ring.NodeID) gossip.Verdict { return e.Members.Verdict(id) }

// UpdateLinks creates the links of new members and deletes those of removed ones, after the
// placement has changed.
func (e *Env) UpdateLinks(before *ring.Placement) (removed []ring.NodeID, anyAdded bool) {
	var ids []ring.NodeID
	for _, m := range e.Place.Members {
		if m.State == ring.Lost {
			continue
		}
		ids = append(ids, m.ID)
		if m.ID != e.Self && e.Links[m.ID] == nil {
			e.Links[m.ID], anyAdded = &Link{Since: e.Now.Since}, true
		}
	}
	for _, m := range before.Members {
		if l := e.Links[m.ID]; l != nil && !slices.Contains(ids, m.ID) {
			e.Standings[l.Standing]--
			delete(e.Links, m.ID)
			removed = append(removed, m.ID)
		}
	}
	e.Members.SetMembers(e.Now.Since, ids)
	return removed, anyAdded
}

// SetLinkUp records that a peer has connected or disconnected. It returns false for a non-member.
func (e *Env) SetLinkUp(id ring.NodeID, up bool) bool {
	l := e.Links[id]
	if l == nil {
		return false
	}
	l.Up, l.Since = up, e.Now.Since
	l.Outstanding, l.SentVersion = 0, 0 // messages in flight are lost
	if up {
		l.Replied(e.Now.Since) // the handshake is a round trip
		e.SetStanding(id, Accepting)
	}
	return true
}

// Standing is whether a peer accepts this node.
type Standing uint8

const (
	Unknown   Standing = iota
	Accepting          // it has admitted this node, or sent a message of this cluster
	Rejecting          // it rejects the certificate, or belongs to another cluster
)

// SetStanding records whether a peer accepts this node.
func (e *Env) SetStanding(id ring.NodeID, s Standing) {
	l := e.Links[id]
	if l == nil || l.Standing == s {
		return
	}
	e.Standings[l.Standing]--
	e.Standings[s]++
	l.Standing = s
}

// IsRejected reports whether more peers reject this node than accept it.
func (e *Env) IsRejected() bool { return e.Standings[Rejecting] > e.Standings[Accepting] }

// RejectedBy returns the peers that reject this node.
func (e *Env) RejectedBy() (ids []ring.NodeID) {
	for _, m := range e.Place.Members {
		if l := e.Links[m.ID]; l != nil && l.Standing == Rejecting {
			ids = append(ids, m.ID)
		}
	}
	return ids
}

// Reachable reports whether a node is connected and not Down.
func (e *Env) Reachable(id ring.NodeID) bool {
	if id == e.Self {
		return true
	}
	l := e.Links[id]
	return l != nil && l.Up && e.Liveness(id) != gossip.Down
}

// IsLost reports whether a node has been declared dead or is not a member.
func (e *Env) IsLost(id ring.NodeID) bool {
	m, isMember := e.Place.Member(id)
	return !isMember || m.State == ring.Lost
}
