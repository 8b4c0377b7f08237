package quorum

import (
	"errors"

	"kvd/lsm"
	"kvd/replication/internal/invariants"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/wire"
)

// This file handles a write that fails before it is sent to the other replicas. The response must
// distinguish a write that had no effect, which the client may retry, from an unknown outcome.

// refuse responds with an error that occurred before the local write was applied.
func (p *putOp) refuse(e *env.Env, err error) {
	// A second round (secondround.go) follows a first one that has been written, so its request has
	// had an effect.
	if p.second != nil {
		p.replyInDoubt(e, 0)
		return
	}
	if _, isUnavailable := err.(*wire.UnavailableError); isUnavailable {
		e.Counts.Unavailable++
	}
	p.respond(e, wire.AppendOpWriteError(nil, err))
}

func (p *putOp) refuseAsUnavailable(e *env.Env) {
	p.refuse(e, &wire.UnavailableError{Need: p.need})
}

// refuseRepeat responds to a repeated write (attempt.go) that the state of its key forbids. The
// other owners would find the same, so forwarding would not help.
func (p *putOp) refuseRepeat(e *env.Env, err error) {
	e.Counts.InDoubt++
	p.refuse(e, err)
}

// localWriteFailed handles a local write that the store has not applied. Depending on the error, it
// begins again, forwards the request to another owner, or responds.
func (p *putOp) localWriteFailed(e *env.Env, err error) {
	e.End(p.id)
	if p.replied {
		return // already reported as in doubt at the deadline
	}

	if err == replica.ErrStale && (p.coordinatesAsReplica(e) || p.hasLostPartition(e)) {
		p.begin(e) // the owners have changed since the targets were chosen
		return
	}
	if above, ok := err.(*replica.CeilingError); ok { // the key has a newer value; see attempt.go
		p.ceilingExceeded(e, above.Found)
		return
	}
	if err == lsm.ErrNotFound && p.op.OnlyExpiry { // the value has expired since it was read
		p.refuse(e, err)
		return
	}
	if err == replica.ErrContextAhead && p.fetched == nil {
		p.fetch(e)
		return
	}
	if err == replica.ErrTooManyMarkers || err == replica.ErrDeletedMeanwhile {
		p.refuseRepeat(e, err)
		return
	}

	// Another owner may succeed, unless the key itself is at its limit. But a write that may have
	// been stored here, in this round or in the first, must not be applied a second time.
	mayBeStored := errors.Is(err, lsm.ErrInDoubt)
	if !mayBeStored && !errors.Is(err, wire.ErrTooManySiblings) && p.second == nil {
		if isForwarded := e.Forward(p.from, &p.op, p.deadline); isForwarded {
			if invariants.Enabled {
				p.assertSettlesOnce()
			}
			return
		}
	}

	// An error without a status of its own, such as that of a failed read, would reach the client
	// as an unknown outcome. If nothing was written, the client is told "unavailable" instead, and
	// can retry. The same applies if the object store cannot be reached (ErrTierAway).
	lacksStatus := wire.Status(wire.AppendOpError(nil, err)[0]) == wire.StatusFailed
	if (lacksStatus && !mayBeStored) || errors.Is(err, lsm.ErrTierAway) {
		err = &wire.UnavailableError{Need: p.need}
	}
	p.refuse(e, err)
}
