package core

import (
	"fmt"

	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/ring"
)

// router holds the dispatch tables, which are built from the env.Routes of the subsystems.
type router struct {
	modes    []env.Mode                                  // in the order of Core.modes
	messages [256]func(from ring.NodeID, m *env.Message) // by env.Kind
	work     [256]func(w *replica.Work)                  // by replica.Purpose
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
