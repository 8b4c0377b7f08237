package replication

import (
	"fmt"

	"kvd/replication/internal/env"
	"kvd/replication/ring"
)

// router holds the dispatch tables, which are built from the env.Routes of the subsystems.
type router struct {
	modes    []env.Mode
	claims   []claim  // in order of precedence
	fallback env.Mode // serves the keys that no mode claims
	messages [256]func(from ring.NodeID, m *env.Message)
	work     [256]func(w *Work)
}

// claim assigns the buckets of some keys to a mode.
type claim struct {
	keys func(key []byte) bool
	mode env.Mode
}

// add registers handlers. It panics if an input has a handler already.
func (r *router) add(routes env.Routes) {
	for kind, handle := range routes.Messages {
		if r.messages[kind] != nil {
			panic(fmt.Sprintf("replication: two handlers for %v messages", kind))
		}
		r.messages[kind] = handle
	}
	for purpose, handle := range routes.Work {
		if r.work[purpose] != nil {
			panic(fmt.Sprintf("replication: two handlers for work purpose %d", purpose))
		}
		r.work[purpose] = handle
	}
}

// addMode registers a mode. Of two modes that claim a key, the first serves it.
func (r *router) addMode(m env.Mode) {
	routes := m.Routes()
	r.add(routes)
	r.modes = append(r.modes, m)
	switch {
	case routes.Keys != nil:
		r.claims = append(r.claims, claim{routes.Keys, m})
	case r.fallback == nil:
		r.fallback = m
	default:
		panic("replication: two modes have no Routes.Keys")
	}
}

// modeOf returns the mode that serves a key.
func (r *router) modeOf(key []byte) env.Mode {
	for _, c := range r.claims {
		if c.keys(key) {
			return c.mode
		}
	}
	return r.fallback
}

func (r *router) isUnclaimed(key []byte) bool { return r.modeOf(key) == r.fallback }

func (r *router) ownersChanged(part ring.Partition, before *ring.Placement) {
	for _, m := range r.modes {
		m.OwnersChanged(part, before)
	}
}

func (r *router) rulesChanged() {
	for _, m := range r.modes {
		m.RulesChanged()
	}
}
