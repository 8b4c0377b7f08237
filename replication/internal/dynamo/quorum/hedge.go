package quorum

import (
	"slices"
	"time"

	"kvd/replication/internal/dynamo/verdict"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/sender"
	"kvd/replication/ring"
)

// halfTime returns when half of the time of the write has passed.
func (p *putOp) halfTime() time.Duration { return (p.began + p.deadline) / 2 }

// isOverdue reports whether a target needs a fallback replica: it is silent, or the write might
// otherwise fail. One that is merely slow does not, because the next read or write would then miss
// an acknowledged write although all replicas respond.
func (p *putOp) isOverdue(e *env.Env, t *target) bool {
	if t.state != targetWaiting || t.node == e.Self || p.onlyAwaits(e, t) {
		return false
	}
	return !e.IsResponsive(t.node) || e.Now.Since >= p.halfTime()
}

// nextCheck returns when a write that has not responded must check its targets again.
func (p *putOp) nextCheck(e *env.Env) time.Duration {
	next := min(p.deadline, e.Now.Since+env.CheckInterval)
	for _, at := range []time.Duration{p.halfTime(), p.began + env.SilentAfter + time.Millisecond} {
		if at > e.Now.Since {
			next = min(next, at)
		}
	}
	return next
}

// addFallback sends the write to a fallback replica for the owner of a failed or overdue target.
// After the response it does nothing, and hints take over.
func (p *putOp) addFallback(e *env.Env, t *target) {
	if p.object == nil || t.replaced || !p.isSloppy(e) {
		return
	}
	if id := p.nextFallback(e); id != "" {
		t.replaced = true
		p.targets = append(p.targets, target{node: id, owner: t.owner})
		p.sendTo(e, &p.targets[len(p.targets)-1])
	}
}

// nextFallback returns the first reachable fallback replica that is not a target yet, or "".
func (p *putOp) nextFallback(e *env.Env) ring.NodeID {
	for _, id := range e.Place.Fallbacks(p.part) {
		if id != e.Self && !p.isTarget(id) && p.canReach(id) {
			return id
		}
	}
	return ""
}

// prefersOtherOwner reports whether this node is slow, and another owner is a better coordinator.
func (qm *Mode) prefersOtherOwner(part ring.Partition) bool {
	e := qm.env
	return e.IsSuspect(e.Self) && slices.ContainsFunc(e.Place.Owners(part),
		func(id ring.NodeID) bool { return e.IsResponsive(id) && !e.IsSuspect(id) })
}

// notePending records the targets that have not responded, because a very slow one would otherwise
// leave no evidence. If the local disk hangs, it makes a client repeat its attempt, which this node
// then forwards.
func (p *putOp) notePending(e *env.Env) {
	age := e.Now.Since - p.began
	for i := range p.targets {
		switch t := &p.targets[i]; {
		case t.state != targetWaiting:
		case age >= env.CheckInterval && age < 2*env.CheckInterval &&
			(p.written || t.node == e.Self):
			e.NoteLatency(t.node, verdict.Write, p.part, e.Now.Since-max(t.sent, p.began))
		case t.node == e.Self && e.NotePendingWrite(p.began) && p.mayBeRepeated():
			p.reply(e, sender.Refusal{MayBeApplied: true, WallMillis: e.Now.WallMillis}.Encode())
		}
	}
}

// mayBeRepeated reports whether p is the first attempt of a client that waits for the local write.
func (p *putOp) mayBeRepeated() bool {
	return !p.replied && !p.written && p.from.Node == "" && p.op.Ceiling != 0 && p.op.Floor == 0 &&
		p.mode.prefersOtherOwner(p.part)
}
