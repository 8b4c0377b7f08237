package quorum

import (
	"time"

	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/ring"
	"kvd/replication/version"
)

// This file builds the local write of a putOp (write.go), and keeps its result. The coordinator
// stores a write before it sends it, because the local write assigns the dot and the timestamp.

// startLocalWrite passes the write to the local store as a replica.Work, an asynchronous storage
// operation whose results arrive at localWriteDone. isReplica is false if this node is a fallback
// replica. expires is the expiry time of the value, or 0 if it has none.
func (p *putOp) startLocalWrite(e *env.Env, isReplica bool, expires uint64) {
	op := &p.op
	w := e.NewWork()
	*w = replica.Work{Kind: replica.WorkUpdate, For: env.ForPut, ID: p.id, Part: p.part,
		Key: op.Key, Value: op.Value, Expires: expires, Tombstone: op.Tombstone,
		Seen: p.seen.Clock, Unread: p.seen.Unread,
		Newest: p.newest, Blind: !op.HasContext && p.second == nil, Durability: op.Durability}
	w.MarksBlind = p.mayBeHidden(e)
	if p.fetched != nil {
		w.HasFetched = true
		w.Object = p.fetched.merged
	}
	if op.OnlyExpiry {
		w.ChangesExpiryAt = max(e.Clocks.ExpiryTime(), 1)
	}
	p.addOthers(e, w) // the further keys of a batch; see batch.go
	if p.second != nil {
		p.second.fill(w) // from the findings of the first round; see secondround.go
	} else {
		for i := range w.NumKeys() {
			p.applyStampBounds(e, w.KeyAt(i)) // the ceiling; see attempt.go
		}
	}

	p.noteOwnComparison(e)           // witness.go
	p.addKnownHints(e, w, isReplica) // writehints.go; fills w.Targets

	// A fallback replica deletes its copy of the key when it has delivered the hint, so it must not
	// store a copy without one. It has no hint if no owner needs a fallback replica, for example if
	// the owners have returned before its second round.
	// localWriteFailed (writeerrors.go) then forwards the write to an owner if it can, and
	// otherwise responds with an error.
	if !isReplica && len(w.Targets) == 0 {
		p.localWriteFailed(e, replica.ErrStale)
		return
	}

	replica.UseScratch(w) // the result is built in recycled memory; see putOp.scratch
	replica.SetDeadline(w, p.deadline)
	e.Do(w)
}

// keepObjects keeps the objects that the local write w has produced, which are sent to the other
// targets, and drops the values of the request. If the clock of an object has markers that are no
// longer needed, it also starts their removal; see retire.go.
func (p *putOp) keepObjects(w *replica.Work) {
	o, encoded, dot := sentObject(w, 0)
	p.written = true
	p.object = encoded
	p.seen = p.seen.After(o, dot)
	if !ring.HasNewFeatures(p.mode.env.Level()) { // version 1.2 decodes only a clock
		p.seen = version.Context{Clock: o.Clock}
	}
	p.fetched = nil
	p.newest = o.MaxStamp()
	p.scratch = replica.RetainScratch(w)
	p.mode.retireMarkers(p.op.Key, o)
	p.op.Value = nil
	p.op.Others = nil

	for i := range p.others {
		o, p.others[i].object, _ = sentObject(w, 1+i)
		p.mode.retireMarkers(p.others[i].Key, o)
		p.others[i].Value = nil
	}
}

// mayBeHidden reports whether a concurrent write may hide this one; see version.Sibling.IsBlind.
// Only a majority of the owners can show that no earlier write has a later timestamp. A write that
// may succeed without one, as on each side of a split network, therefore stays a visible sibling.
// So does one from a wrong clock: if its outcome is unknown, it could hide much later writes.
func (p *putOp) mayBeHidden(e *env.Env) bool {
	if p.op.HasContext || !ring.HasNewFeatures(e.Level()) {
		return false
	}
	offset := time.Duration(e.Now.WallMillis-e.Clocks.ExpiryTime()) * time.Millisecond
	return !p.op.Sloppy && p.need > len(e.Place.Owners(p.part))/2 && offset.Abs() < env.ClockJump
}
