package cluster

import (
	"context"
	"log/slog"

	"kvd/replication/access"
	"kvd/replication/internal/core"
	"kvd/replication/internal/dynamo/gossip"
	"kvd/replication/internal/member/env"
)

// monitor tells the operator of changes that the core cannot log, because it does no I/O. It looks
// for them after each tick, and only the goroutine of the ticker uses it.
type monitor struct {
	core  *core.Core
	guard *access.Guard
	log   *slog.Logger

	hasWarned     bool // of a peer with another cluster ID
	hadStaleUsers bool // at the last call of report
}

// report logs what has changed since its last call.
func (m *monitor) report() {
	m.core.Mutex.Lock()
	changes := m.core.Env.Members.Changes()
	isMismatched := m.core.Counts.WrongCluster > 0 && m.core.Env.Standings[env.Rejecting] > 0
	m.core.Mutex.Unlock()

	m.logStaleUsers()
	for _, o := range changes {
		m.logLiveness(o)
	}

	// Messages with another cluster ID have arrived, and a peer rejects this node.
	if isMismatched && !m.hasWarned {
		m.hasWarned = true
		m.log.Warn("rejecting messages from a node whose --cluster list or --buckets differ from " +
			"this node's")
	}
}

// logStaleUsers logs when the node starts or stops refusing clients for lack of the current users.
func (m *monitor) logStaleUsers() {
	isStale := m.guard.Stale()
	switch {
	case isStale && !m.hadStaleUsers:
		m.log.Warn("refusing clients until this node has received the current users from another " +
			"member")
	case m.hadStaleUsers && !isStale:
		m.log.Info("received the current users")
	}
	m.hadStaleUsers = isStale
}

func (m *monitor) logLiveness(o gossip.Change) {
	level := slog.LevelWarn
	if o.To == gossip.Alive {
		level = slog.LevelInfo
	}
	m.log.Log(context.Background(), level, "peer is "+o.To.String(),
		"node", string(o.ID), "before", o.From.String())
}
