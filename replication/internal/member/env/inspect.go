package env

import (
	"time"

	"kvd/replication/internal/dynamo/verdict"
	"kvd/replication/ring"
)

// This file serves the cluster simulator and the tests of other packages.

// CountTimers returns the number of timers, including those of operations that have ended.
func CountTimers(e *Env) int { return e.timers.count() }

func (t *timers) count() int {
	n := len(t.near)
	for _, p := range t.far {
		n += len(p.all)
	}
	return n
}

// ForwardedFrom returns the origin of a request if op has forwarded it with Env.ForwardTo.
func ForwardedFrom(op Operation) (from Origin, ok bool) {
	if f, ok := op.(*forwardOp); ok {
		return f.from, true
	}
	return Origin{}, false
}

// PeerClocks returns the wall clock of each peer at the start of this node, in milliseconds.
func PeerClocks(e *Env) map[ring.NodeID]int64 { return e.Clocks.readings }

// ConnectedLink returns the link to a connected peer with the given mean response time.
func ConnectedLink(mean time.Duration) *Link {
	l := newLink()
	l.Up = true
	SetMean(l, mean)
	return l
}

// SetMean replaces the estimate of a peer's response time.
func SetMean(l *Link, mean time.Duration) { l.mean.set(mean) }

// Outstanding returns the number of requests to a peer that have no response.
func Outstanding(l *Link) int { return int(l.outstanding.Load()) }

// UnpublishedLink returns a peer whose link differs from the latest View, or "" if there is none.
func UnpublishedLink(e *Env, r RepairState) ring.NodeID {
	published := e.shared.view.Load().links
	for _, m := range e.Place.Members {
		l := e.Links[m.ID]
		p := published[m.ID]
		if (l == nil) != (p == nil) || (l != nil && *p != e.copyLink(m.ID, l, r)) {
			return m.ID
		}
	}
	return ""
}

// DeclareSlow makes the node of e regard the member id as slow, without any measurement. e must be
// the Env of a control shard.
func DeclareSlow(e *Env, id ring.NodeID) {
	e.shared.detector.Declare(e.Now.Since, verdict.Evidence{Node: string(id)})
}
