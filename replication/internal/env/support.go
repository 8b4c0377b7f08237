package env

import "kvd/replication/ring"

// PeerSupports reports whether a peer is known to run a version with the given feature level.
func (e *Env) PeerSupports(id ring.NodeID, level uint64) bool {
	return e.Level() >= level || e.Link(id).supports(level)
}

func (l *Link) supports(level uint64) bool { return l.Level >= level && !l.Older }

// MayUse reports whether the cluster has a feature level, or could be raised to it now because all
// members are connected and support it. It reads the latest View, and is safe for concurrent use.
func (e *Env) MayUse(level uint64) bool {
	v := e.shared.view.Load()
	if v.topology == nil || v.topology.Level >= level {
		return v.topology != nil
	}
	for i := range v.place.Members {
		m := &v.place.Members[i]
		if l := v.links[m.ID]; l != nil && m.State != ring.Lost && !(l.Up && l.supports(level)) {
			return false
		}
	}
	return true
}
