package quorum

import (
	"time"

	"kvd/replication/internal/member/env"
	"kvd/replication/wire"
)

// This file handles the timers of a read; see getOp. Besides the deadlines, each query has a hedge
// delay, the time within which its replica normally responds. When that has passed, the read
// hedges: it queries one more replica, and uses the responses that arrive first.

// expire fails the client reads whose deadline has passed, both those that share this getOp and
// those that are queued for the next. It reports whether any of the former remain.
func (g *getOp) expire(e *env.Env) bool {
	responses := g.countedResponses(e)
	if !g.isRepairing && !g.ownerResponded(e) {
		responses = 0 // fallback replicas alone cannot decide a read
	}

	rejectLate := func(all []waiter) (rest []waiter) {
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
	g.waiters = rejectLate(g.waiters)
	g.next = rejectLate(g.next)
	return len(g.waiters) > 0
}

// Wake hedges the queries to slow replicas, and enforces the deadlines.
func (g *getOp) Wake(e *env.Env) {
	if !g.expire(e) {
		g.end(e, nil) // no waiter is left to receive a response
		return
	}

	if g.restartIfStale(e) {
		return // what it has read must not be sent as a repair in another partition epoch
	}

	// begin has set only the earliest timer. The read has outlasted that one, so set the others.
	if !g.hasTimers {
		g.hasTimers = true
		g.eachTimer(func(at time.Duration) {
			if at > e.Now.Since {
				e.WakeAt(g.id, at)
			}
		})
	}

	if g.isRepairing {
		g.checkRepairs(e)
		return
	}

	// Replace the queries whose response is lost, and hedge those that are late. The argument true
	// requests the whole object instead of its digest.
	for i := range len(g.queries) {
		q := &g.queries[i]
		if q.state == queryWaiting && e.IsResponseLost(q.node, q.sent) {
			q.state = queryFailed
			e.RequestDone(q.node, -1) // abandoned, so it has no response time
			g.queryNext(e, true)
			continue
		}

		if q.state != queryWaiting || q.hedged || e.Now.Since < q.sent+e.HedgeDelay(q.node) {
			continue
		}

		q.hedged = true
		if !g.queryNext(e, true) {
			g.queryFallback(e)
			continue
		}
		e.Counts.Hedged++
	}

	g.check(e)
	// If the read goes on, check it again soon: a fallback replica's response counts as soon as the
	// slow owner has become silent; see countedResponses.
	if e.Ops[g.id] == g && !g.isRepairing && e.Now.Since >= g.recheck {
		g.recheck = e.Now.Since + recheckPause
		e.WakeAt(g.id, g.recheck)
	}
}

// recheckPause is the interval at which a read checks whether a replica has exceeded SilentAfter.
const recheckPause = 50 * time.Millisecond

// queryFallback queries a fallback replica when no owner is left to hedge with.
func (g *getOp) queryFallback(e *env.Env) {
	if isStrict(e, &g.op) {
		return
	}
	for _, id := range e.Place.Fallbacks(g.part) {
		if e.Reachable(id) && g.queryOf(id) == nil {
			g.left = append(g.left, id)
			g.queryNext(e, true)
			return
		}
	}
}
