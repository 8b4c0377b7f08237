package quorum

import (
	"time"

	"kvd/replication/internal/member/env"
)

// A bulk load that waits only for a quorum runs at the speed of the faster replicas. The backlog of
// the slowest one then grows until it misses writes and needs hints. A write with
// wire.Op.AwaitReplicas therefore delays its response while a responsive replica has not
// acknowledged it. The delay never changes the outcome, which depends only on the consistency
// level.

// maxAwaitTime limits the delay, in case the message to a responsive replica was lost.
const maxAwaitTime = 2 * time.Second

// awaits reports whether the write should wait for t, instead of responding without it. The write
// notices the end of the wait only at its next check, up to env.CheckInterval later. The wait
// therefore ends two intervals before the deadline, which leaves at least one for the response. It
// also ends if t has become unresponsive or has disconnected (IsResponseLost).
func (p *putOp) awaits(e *env.Env, t *target) bool {
	if !p.op.AwaitReplicas || t.state != targetWaiting || !e.IsResponsive(t.node) {
		return false
	}
	until := min(p.began+maxAwaitTime, p.deadline-2*env.CheckInterval)
	return e.Now.Since < until && !e.IsResponseLost(t.node, max(t.sent, p.began))
}

// onlyAwaits reports whether the write already has its quorum, but still waits for t. A fallback
// replica for t would then be useless.
func (p *putOp) onlyAwaits(e *env.Env, t *target) bool {
	if !p.awaits(e, t) {
		return false
	}
	_, isEnough := e.Place.IsQuorum(p.part, p.op.Level, p.heldBy(p.targets, ackedTargets))
	return isEnough
}

// awaitsAny reports whether the write should wait for any of its targets.
func (p *putOp) awaitsAny(e *env.Env) bool {
	for i := range p.targets {
		if p.awaits(e, &p.targets[i]) {
			return true
		}
	}
	return false
}
