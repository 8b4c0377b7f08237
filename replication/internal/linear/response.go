package linear

import (
	"fmt"

	"kvd/replication/internal/cas"
	"kvd/replication/internal/invariants"
	"kvd/replication/internal/member/env"
	"kvd/replication/wire"
)

// This file ends a casOp (request.go). It converts the result of the local leader, or a failure, to
// a response, and sends that response.

// ErrNotAsRead rejects a write whose causal context is outdated. It wraps ErrBadRequest, because
// released clients know that status.
var ErrNotAsRead = fmt.Errorf("%w: the key has changed since it was read; read it again",
	wire.ErrBadRequest)

// fail fails the request: as in doubt if it may have been applied, and otherwise as unavailable. A
// write that has only queued, in a burst or for a leader, gets an error that front ends repeat for
// longer.
func (r *casOp) fail(e *env.Env) {
	need := len(e.Place.Owners(r.part))/2 + 1
	lacksTicket := r.attempt.ID != 0 && r.attempt.At == 0 // a leader refuses such an attempt
	mayBeApplied := r.forwardedTo != "" && r.op.Changes() && !lacksTicket
	if r.forwardedTo != "" {
		r.requestDone(e, r.forwardedTo, -1)
	}
	if r.request != nil {
		r.request.IsCanceled = true
		mayBeApplied = r.request.IsProposed
	}

	var err error
	switch hasOnlyQueued := r.isOutdated(e) && e.QuorumReplies(r.part); {
	case mayBeApplied || r.isInDoubt:
		e.Counts.InDoubt++
		err = &wire.InDoubtError{Need: need}
	case hasOnlyQueued && e.IsBusy():
		e.Counts.Overloaded++
		err = wire.ErrOverloaded
	case hasOnlyQueued && e.Now.Since < r.deadline:
		err = wire.ErrNoLeader
	default:
		e.Counts.Unavailable++
		err = &wire.UnavailableError{Need: need}
	}
	r.respond(e, wire.AppendOpWriteError(nil, err))
}

// failForLoss fails a request for a partition whose loss no operator has accepted.
func (r *casOp) failForLoss(e *env.Env) {
	if r.isInDoubt {
		r.fail(e)
		return
	}
	r.respond(e, wire.AppendOpWriteError(nil, wire.ErrLossNotAccepted))
}

// outcomeHeadBytes is the buffer capacity for a response to a read or a write, without the value.
const outcomeHeadBytes = 48

// done handles a request that the local leader has completed. It may recycle r.
func (r *casOp) done(e *env.Env) {
	q := r.request
	if q == nil || q.IsCanceled {
		return
	}

	if q.Txn != nil && q.Err != cas.ErrOtherRound {
		r.updateHolds(e, q.Txn.Txn, &q.Txn.Result, q.Err)
	}

	switch {
	case r.coordinator.intercept(e, q):
	case q.IsFence:
		r.fenced(e, q)
	case q.Err == cas.ErrRoundEnded: // the write was proposed, but its outcome is unknown
		r.request = nil
		r.isInDoubt = true
		r.wakeIn(e, 0) // route it later, because the leader is in the middle of a step
	case q.Err == cas.ErrOtherRound:
		r.conclude(e, nil) // the ticket was outdated, so the attempt was not applied
	default:
		size := outcomeHeadBytes + len(q.Outcome.Value)
		r.conclude(e, r.appendResponse(e, make([]byte, 0, size), q))
		if q.Txn == nil {
			r.recycle()
		}
	}
}

// appendResponse appends the response to a request that the local leader has evaluated.
func (r *casOp) appendResponse(e *env.Env, response []byte, q *cas.Request) []byte {
	if q.Txn != nil {
		return r.appendTxnResponse(e, response, q)
	}

	q.Outcome.Node = e.Self.Number()
	if failed, ok := q.Err.(*wire.ConditionError); ok {
		failed.Node = q.Outcome.Node
		if r.op.Kind == wire.KindWrite {
			q.Err = ErrNotAsRead
		}
	}

	switch {
	case q.Err != nil:
		response = wire.AppendOpWriteError(response, q.Err)
	case q.Removal != nil:
		response = q.Removal.Evicted.AppendTo(append(response, byte(wire.StatusOK)))
	case r.op.IsCapture:
		response = r.appendCapture(e, response)
	case r.op.Kind == wire.KindRead:
		detail := wire.Detail{Revision: q.Revision, Now: e.Clocks.ExpiryTime()}
		response = detail.AppendTo(wire.AppendReadOutcome(response, &r.op, &q.Outcome), &r.op)
	case r.op.Kind == wire.KindWrite:
		response = wire.AppendWriteOutcome(response, &q.Outcome)
	default:
		response = wire.AppendOutcome(response, &q.Outcome)
	}

	return response
}

// respond ends the operation, and sends its response.
func (r *casOp) respond(e *env.Env, response []byte) {
	if invariants.Enabled {
		r.assertAwaitsResponse(e)
	}
	e.End(r.id)
	r.endForward(e)
	r.coordinator.endTry()
	r.leaveHolds()
	e.Respond(r.from, response)
}
