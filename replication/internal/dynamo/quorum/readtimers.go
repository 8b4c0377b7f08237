package quorum

import (
	"time"

	"kvd/replication/internal/member/env"
	"kvd/replication/wire"
)

// This file handles the deadlines and the hedge delays of a read.

// expire fails the reads whose deadline has passed. It reports whether this round still has
// waiters.
func (g *getOp) expire(e *env.Env) bool {
	responses := g.countedResponses(e)
	if !g.merging && !g.ownerResponded(e) {
		responses = 0 // fallback replicas alone cannot decide a read
	}

	late := func(all []waiter) (rest []waiter) {
		for _, w := range all {
			if e.Now.Since < w.deadline {
				rest = append(rest, w)
				continue
			}
			e.Counts.Unavailable++
			e.Reject(w.from, &wire.UnavailableError{Need: g.need, Got: responses})
		}
		return rest
	}
	g.waiters, g.next = late(g.waiters), late(g.next)
	return len(g.waiters) > 0
}

// Wake hedges the queries to slow replicas, and enforces the deadlines.
func (g *getOp) Wake(e *env.Env) {
	if !g.expire(e) {
		g.end(e, nil)
		return
	}

	if !g.hasTimers {
		g.hasTimers = true
		g.eachTimer(func(at time.Duration) {
			if at > e.Now.Since {
				e.WakeAt(g.id, at)
			}
		})
	}

	if g.merging {
		g.checkRepairs(e)
		return
	}

	for i := range len(g.asked) {
		a := &g.asked[i]
		if a.state == askedWaiting && e.IsResponseLost(a.node, a.sent) {
			a.state = askedFailed
			e.RequestDone(a.node, -1)
			g.ask(e, true)
			continue
		}

		if a.state != askedWaiting || a.hedged || e.Now.Since < a.sent+e.HedgeDelay(a.node) {
			continue
		}

		a.hedged = true
		if !g.ask(e, true) {
			g.askFallback(e)
			continue
		}
		e.Counts.Hedged++
	}

	g.check(e)
	if e.Ops[g.id] == g && !g.merging && e.Now.Since >= g.recheck {
		g.recheck = e.Now.Since + recheckPause
		e.WakeAt(g.id, g.recheck)
	}
}

// recheckPause is the interval at which a read checks whether a replica has exceeded SilentAfter.
const recheckPause = 50 * time.Millisecond

// askFallback queries a fallback replica when no owner is left to hedge with.
func (g *getOp) askFallback(e *env.Env) {
	if isStrict(e, &g.op) {
		return
	}
	for _, id := range e.Place.Fallbacks(g.part) {
		if e.Reachable(id) && g.of(id) == nil {
			g.left = append(g.left, id)
			g.ask(e, true)
			return
		}
	}
}
