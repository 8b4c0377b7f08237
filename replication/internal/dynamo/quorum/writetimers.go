package quorum

import (
	"slices"
	"time"

	"kvd/replication/internal/member/env"
)

// This file has the timers of a putOp (write.go). Until a write has responded, it wakes at least
// every env.CheckInterval to notice silent targets, lost responses and its deadline. Afterwards it
// wakes to store its hints (writehints.go).

// Wake handles the timers of the write. It adds fallback replicas for silent targets, and lets
// check enforce the deadline.
func (p *putOp) Wake(e *env.Env) {
	if p.object != nil { // the write has been sent, and the client awaits its response
		for i := range len(p.targets) {
			if t := &p.targets[i]; p.isOverdue(e, t) {
				p.addFallback(e, t)
			}
		}
	}
	if !p.replied {
		p.warnForwarderIfCutOff(e)
	}
	p.notePending(e) // tells the detector of slow nodes which targets have not responded yet
	p.check(e)

	if p.isOver || !p.alarm.IsDue(e) {
		return // no further timer is needed, or the regular one is still pending
	}
	if p.replied {
		// If a connection breaks, the write may be lost with it, and its hint is then due within
		// MaxHintDelay. The operation wakes often enough for check to notice that in time.
		p.alarm.Set(e, p.id, min(p.hintTime(), e.Now.Since+env.MaxHintDelay/2))
	} else {
		p.alarm.Set(e, p.id, p.nextCheck(e))
	}
}

// wakeEarlyIfSilent is called when the write has been sent to t. A target that is silent already
// will probably not respond. If a fallback replica could take its place, Wake should add one before
// the next regular check. It is therefore also called after the hedge delay, the time within which
// that node normally responds.
func (p *putOp) wakeEarlyIfSilent(e *env.Env, t *target) {
	if !e.IsResponsive(t.node) && usesFallbacks(e) && len(e.Place.Fallbacks(p.part)) > 0 {
		e.WakeAt(p.id, t.sent+e.HedgeDelay(t.node))
	}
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

// halfTime returns the time halfway between the start of the write and its deadline.
func (p *putOp) halfTime() time.Duration { return (p.began + p.deadline) / 2 }

// cannotReachQuorum reports whether the write can no longer get W acknowledgments, because too
// many targets have failed or their responses are known to be lost.
func (p *putOp) cannotReachQuorum(e *env.Env) bool {
	// No response counts as lost during the first CheckInterval (see Env.IsResponseLost). Failures
	// need not be counted that early either, because check responds once no target is pending.
	if p.object == nil || e.Now.Since < p.began+env.CheckInterval {
		return false // the write has not been sent yet, or has only just begun
	}
	remaining := slices.DeleteFunc(slices.Clone(p.targets), func(t target) bool {
		return t.state == targetFailed ||
			(t.state == targetWaiting && e.IsResponseLost(t.node, t.sent))
	})
	_, isEnough := e.Place.IsQuorum(p.part, p.op.Level, p.heldBy(remaining, allTargets))
	return !isEnough
}
