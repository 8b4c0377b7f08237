package linear

import (
	"errors"
	"time"

	"kvd/replication/internal/hold"
	"kvd/replication/internal/member/env"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// This file makes a casOp wait for the holds of clients (package hold), and for those of snapshots.
// It has not reached the cas.Leader then, so safety depends on neither.

// holdRoundTrips extends hold.Time between distant nodes, so that a hold outlasts the read, its
// response and the arrival of the write.
const holdRoundTrips = 4

// holdTimeOf returns how long a hold in a partition lasts unless it is renewed.
func holdTimeOf(e *env.Env, part ring.Partition) time.Duration {
	length := hold.Time
	for _, id := range e.Place.Writers(part) {
		if l := e.Links[id]; l != nil {
			length = max(length, holdRoundTrips*l.MinRoundTrip())
		}
	}
	return min(length, hold.MaxTime)
}

// awaitsHolds reports whether op, which is the request of r or its share of the home, must wait. If
// so, r is woken later.
func (r *casOp) awaitsHolds(e *env.Env, l *leaderOp, op *wire.Op) (bool, error) {
	if !l.holds.Concerns(op) {
		return false, nil
	}
	if r.turn == nil {
		maxWait := (r.deadline - r.began) / 2
		if !ring.HasNewFeatures(e.Level()) { // version 1.2 expects no read to wait
			maxWait = 0
		}
		r.turn = &hold.Request{Waker: r, Limit: r.began + maxWait, Length: holdTimeOf(e, r.part)}
		if op.Txn != nil {
			r.turn.Length = max(r.turn.Length, time.Duration(op.Txn.HoldMillis)*time.Millisecond)
		}
	}

	wait, err := l.holds.Admit(r.turn, op, e.Now.Since)
	if wait == 0 {
		r.leaveHolds()
		if failed, ok := errors.AsType[*wire.CheckError](err); ok {
			failed.Node = e.Self.Number()
		}
		return false, err
	}
	// The holder may be about to wait for the intents of this transaction in other partitions.
	if t := op.Txn; t != nil && t.Step.Locks() && !t.Step.MayWait && wait > hold.MaxTime {
		r.leaveHolds()
		r.turn = nil // the next try is a new request
		return false, wire.ErrLocked
	}
	r.wasDeferred = true
	r.wakeIn(e, min(wait, env.CheckInterval)) // the leader may change meanwhile
	return true, nil
}

// WakeForHold implements hold.Request.Waker.
func (r *casOp) WakeForHold() { r.wakeIn(r.mode.env, 0) }

// leaveHolds gives up the place of r among those that wait for a hold.
func (r *casOp) leaveHolds() {
	if r.turn != nil {
		r.mode.leaderOpOf(r.part).holds.Leave(r.turn)
	}
}

// updateHolds is called when t, which is the transaction of r or its share of the home, has ended.
func (r *casOp) updateHolds(e *env.Env, t *wire.Txn, result *wire.TxnResult, err error) {
	holds := &r.mode.leaderOpOf(r.part).holds
	// After wire.ErrLocked, the coordinator tries again within the same turn.
	if err != wire.ErrLocked && (r.turn != nil || !t.Hold) {
		holds.Done(r.turn, t, result, err, e.Now.Since)
	}
}

// requestDone is Env.RequestDone for the forwarded request. A read with Hold may wait at a healthy
// leader for seconds, so forward ends it at once, and only pings show whether the leader is silent.
func (r *casOp) requestDone(e *env.Env, to ring.NodeID, took time.Duration) {
	if !r.op.Txn.WaitsForHold() {
		e.RequestDone(to, took)
	}
}

// maxForwardedWait lets a forwarded write begin before its sender may give up (see isOutdated), or
// takes this node for silent.
const maxForwardedWait = min(maxCarryOver, env.SilentAfter) * 4 / 5

// awaitsReadHolds reports whether a write must wait for a snapshot, and if so wakes it later.
//
// A Prepare does not wait, because the snapshot may in turn wait for the other intents of its
// transaction. The coordinator has waited before it began.
func (r *casOp) awaitsReadHolds(e *env.Env) bool {
	if r.op.Txn != nil && r.op.Txn.Step != nil {
		return false
	}
	limit := (r.deadline - r.began) / 2
	if r.coordinator != nil {
		// It may wait for intents as long anyway, and a snapshot would wait for its own in turn.
		r.wasDeferred = true
	} else if r.from.Node != "" {
		limit = min(limit, maxForwardedWait)
	}
	id := r.id
	wait := e.DeferForReadHolds(&r.op, r.began, r.began+limit, func() {
		if r, ok := e.Ops[id].(*casOp); ok {
			r.wakeIn(e, 0)
		}
	})
	if wait > 0 {
		r.wakeIn(e, wait)
	}
	return wait > 0
}
