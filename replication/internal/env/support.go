package env

import (
	"kvd/replication/internal/gossip"
	"kvd/replication/ring"
)

// PeerSupports reports whether a peer is known to run a version with the given feature level.
func (e *Env) PeerSupports(id ring.NodeID, level uint64) bool {
	return e.Level() >= level || e.Link(id).supports(level)
}

func (l *Link) supports(level uint64) bool { return l.Level >= level && !l.Older }

// MayUse reports whether the cluster has a feature level, or could be raised to it now because all
// members are connected and support it. It reads the latest View, and is safe for concurrent use.
func (e *Env) MayUse(level uint64) bool {
	v := e.shared.view.Load()
	return v.topology != nil && (v.topology.Level >= level || !v.hasLink(func(l *Link) bool {
		return !l.Up || l.State.Liveness == gossip.Down || !l.supports(level)
	}))
}

// IsKnownToLack reports whether the cluster cannot be raised to a feature level even if all members
// are connected. A member that has sent no report since this node started does not count. Like
// MayUse, it is safe for concurrent use.
func (e *Env) IsKnownToLack(level uint64) bool {
	v := e.shared.view.Load()
	return v.topology == nil || v.topology.Level < level && v.hasLink(func(l *Link) bool {
		return l.Older || l.Level > 0 && l.Level < level
	})
}

// hasLink reports whether the link of a peer that has not been declared dead matches.
func (v *View) hasLink(matches func(*Link) bool) bool {
	for i := range v.place.Members {
		m := &v.place.Members[i]
		if l := v.links[m.ID]; l != nil && m.State != ring.Lost && matches(l) {
			return true
		}
	}
	return false
}
