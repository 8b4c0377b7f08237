package topology

import (
	"time"

	"kvd/replication/internal/member/env"
	"kvd/replication/wire"
)

// Gate implements env.Gate in a data shard. A write cannot begin while it needs a higher feature
// level than the cluster has or, if its value expires, until this node has compared its clock with
// those of the other members. Gate hands such a write to the control shard, which waits for both
// (see levelOp), and then rejects the write or passes it to Hooks.Serve.
type Gate struct {
	env     *env.Env
	manager *Manager // only for use in a task of the control shard
}

// Gate returns the gate for the shard of e.
func (tm *Manager) Gate(e *env.Env) *Gate { return &Gate{e, tm} }

// MayBegin implements env.Gate.
func (g *Gate) MayBegin(from env.Origin, op wire.Op, raw []byte, deadline time.Duration) bool {
	need := levelOf(g.env, &op)
	if need == 0 {
		return true
	}

	isRaised := g.env.Level() >= need
	isCompared := knowsClocks(g.env, &op)

	// A write with an invalid expiry time must not raise the level, so it is rejected here. If the
	// level is raised already, that check can wait until the members' clocks have been compared.
	if _, err := op.EndsAt(g.env.Clocks.ExpiryTime()); err != nil && (isCompared || !isRaised) {
		g.env.Reject(from, err)
		return false
	}
	if isRaised && isCompared {
		return true
	}
	g.delay(from, op, raw, deadline)
	return false
}

// delay is separate from MayBegin so that only a delayed op escapes to the heap.
func (g *Gate) delay(from env.Origin, op wire.Op, raw []byte, deadline time.Duration) {
	g.env.Post(env.Control, func() { g.manager.awaitLevel(from, op, raw, deadline) })
}
