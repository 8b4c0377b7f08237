package linear

import (
	"slices"
	"time"

	"kvd/replication/internal/cas"
	"kvd/replication/internal/linear/twophase"
	"kvd/replication/internal/member/env"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// This file sends the steps of a two-phase commit for which no client waits; see package twophase.

const (
	stepTimeout = 5 * time.Second
	// finishPause is the time after which a Commit that has failed is sent again.
	finishPause = 500 * time.Millisecond
)

// sendStep passes a request to the leader of its partition. done may be nil.
func (lm *Mode) sendStep(t *wire.Txn, deadline time.Duration, done func(response []byte)) {
	op := wire.NewTransact(t)
	lm.serve(lm.env.AdmitStep(op.Changes(), done), op.Encode(), deadline)
}

// followUp sends the steps that the local leader needs.
func (l *leaderOp) followUp(e *env.Env) {
	for _, m := range l.leader.Committed {
		f := &finishOp{leader: l, id: e.NewID(), mark: m.ID, round: l.leader.Round,
			failed: slices.Clone(m.Parts)}
		e.Begin(f.id, f)
		f.send(e)
	}

	for _, d := range l.leader.Doubts {
		e.Counts.TxnSettles++
		settle := twophase.NewStep(wire.Settle, d.ID, d.Home)
		settle.Step.IsForCaches = isOnlyForCaches(e, d)
		l.mode.sendStep(settle, e.Now.Since+stepTimeout, func(response []byte) {
			_, err := wire.DecodeResponse(response)
			l.leader.Settled(d.ID, err, e.Clocks.ExpiryTime())
			l.advance(e)
		})
	}
}

// finishOp gets the intents of a committed transaction applied, and then forgets its mark. It ends
// with its round, because the next leader recovers the mark.
type finishOp struct {
	leader  *leaderOp
	id      uint64
	mark    uint64
	round   uint64
	failed  []ring.Partition // need another Commit
	pending int
}

// Wake repeats the Commits that have failed.
func (f *finishOp) Wake(e *env.Env) {
	if f.leader.leader.Round != f.round {
		e.End(f.id)
		return
	}
	f.send(e)
}

func (f *finishOp) send(e *env.Env) {
	parts := f.failed
	f.failed = nil
	f.pending = len(parts)
	for _, part := range parts {
		commit := twophase.NewStep(wire.Commit, f.mark, part)
		f.leader.mode.sendStep(commit, e.Now.Since+stepTimeout, func(response []byte) {
			if _, err := wire.DecodeResponse(response); err != nil {
				f.failed = append(f.failed, part)
			}
			if f.pending--; f.pending == 0 {
				f.conclude(e)
			}
		})
	}
}

func (f *finishOp) conclude(e *env.Env) {
	if len(f.failed) > 0 {
		e.WakeAt(f.id, e.Now.Since+finishPause)
		return
	}
	e.End(f.id)
	f.leader.leader.Forget(f.mark)
	f.leader.advance(e)
}

// passesLoss reports whether a request may run in a partition whose loss no operator has accepted.
// A Settle for durable keys may not, because the disk with the mark may return.
func passesLoss(e *env.Env, op *wire.Op) bool {
	if op.Txn != nil && op.Txn.Step != nil && !op.Txn.Step.Locks() {
		return op.Txn.Step.Kind != wire.Settle || op.Txn.Step.IsForCaches
	}
	return e.IsOnlyForCaches(op)
}

func isOnlyForCaches(e *env.Env, in *cas.Intent) bool {
	keys := slices.Clip(in.Reads)
	for i := range in.Writes {
		keys = append(keys, in.Writes[i].Key)
	}
	return e.IsOnlyForCaches(wire.NewTransact(&wire.Txn{Reads: keys}))
}

// isLostCommit reports whether a Commit has found no intent in a partition that may have lost it.
// The home must keep its mark, because that disk may return too.
func isLostCommit(e *env.Env, part ring.Partition, t *cas.Txn) bool {
	return t.LacksIntent && t.Step.Kind == wire.Commit && e.HasLoss(part)
}
