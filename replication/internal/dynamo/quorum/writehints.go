package quorum

import (
	"bytes"
	"slices"
	"time"

	"kvd/replication/internal/invariants"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/ring"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// This file has the last phase of a write. The client has its response after W acknowledgments, but
// the write should reach all N owners. The operation therefore lingers: it waits for the remaining
// targets, which are the owners or the fallback replicas that replace them (see writetarget.go).
// It then stores a hint for each owner that may lack the write. A hint names a key and an owner,
// and makes hinted handoff send that key's object later; see package repair.

const (
	// hintGrace is how long after its deadline a write waits for late acknowledgments before it
	// stores hints.
	hintGrace = time.Second
	// lingerTime caps the deadline of a write that has already responded, because an owner that has
	// lost the message lacks the write until a hint is stored.
	lingerTime = 10 * time.Second
)

// addKnownHints adds to the local write w the hints that are known to be needed from the start: for
// the owners without a target, and for the owner whose fallback replica this node is. w.Targets
// lists the owners that get a hint. isReplica is false if this node coordinates the write as a
// fallback replica.
func (p *putOp) addKnownHints(e *env.Env, w *replica.Work, isReplica bool) {
	for _, id := range p.unassigned {
		if p.needsHint(e, id) || !isReplica { // a fallback replica never omits a hint
			w.Targets = append(w.Targets, id.Number())
		}
	}
	for _, t := range p.targets {
		if t.node == e.Self && t.owner != e.Self {
			w.Targets = append(w.Targets, t.owner.Number())
		}
	}
}

// hintTime returns when a write that has responded stops waiting for the remaining targets.
func (p *putOp) hintTime() time.Duration {
	return max(min(p.deadline, p.began+lingerTime), p.repliedAt) + hintGrace
}

// hasLostPendingTargets reports whether the connection to each pending target has ended since the
// write was sent. Hints are then stored at once, and not at hintTime. Such a node may be
// restarting, and if no hint awaited it, anti-entropy would read the whole partition to find the
// write.
func (p *putOp) hasLostPendingTargets(e *env.Env) bool {
	// Link.Since is when the peer last connected or disconnected.
	mayStillRespond := func(t target) bool {
		return t.state == targetWaiting && (t.node == e.Self || e.Link(t.node).Since <= t.sent)
	}
	return !slices.ContainsFunc(p.targets, mayStillRespond)
}

// linger is called while a write that has responded waits for its remaining targets. It frees all
// memory that the hints do not need, because such writes accumulate while an owner is silent.
func (p *putOp) linger() {
	p.scratch.Release()
	p.object = nil
	p.seen = version.Context{}
	p.scratch = nil
	p.findings = nil
	p.second = nil

	if !p.lingering {
		// The keys are copied because they alias the request, which also holds the values.
		p.lingering = true
		p.op = wire.Op{Key: append(p.keySpace[:0], p.op.Key...), Durability: p.op.Durability}
		for i, o := range p.others {
			p.others[i] = otherWrite{Write: wire.Write{Key: bytes.Clone(o.Key)}}
		}
	}
}

// finish ends the operation, and stores a hint for each owner for which neither the owner nor a
// fallback replica has acknowledged the write.
func (p *putOp) finish(e *env.Env) {
	if invariants.Enabled {
		invariants.Assert(p.hasSettled, "a write ends only after it has responded")
	}
	p.isOver = true
	e.End(p.id)
	if p.messageID != p.id {
		e.End(p.messageID)
	}
	for i := range p.targets {
		if t := &p.targets[i]; p.written && t.node != e.Self && t.state == targetWaiting {
			e.RequestDone(t.node, -1) // the negative time marks the request as abandoned
		}
	}

	var hintFor []uint32
	for _, owner := range e.Place.Writers(p.part) { // during a move, the old and the new owners
		isAcked := false
		for i := range p.targets {
			t := &p.targets[i]
			isAcked = isAcked || (t.owner == owner && t.state == targetAcked)
		}
		if !isAcked && owner != e.Self && p.needsHint(e, owner) {
			hintFor = append(hintFor, owner.Number())
		}
	}
	if len(hintFor) == 0 || !p.written {
		return
	}

	w := &replica.Work{Kind: replica.WorkHint, For: env.ForNothing, Part: p.part,
		Key: bytes.Clone(p.op.Key), Targets: hintFor, Durability: p.op.Durability,
		OnlyDeletions: p.onlyDeletes}
	for _, o := range p.others { // the further keys of a batch
		w.Others = append(w.Others, &replica.Work{Key: o.Key})
	}
	e.Do(w)
}

// needsHint reports whether the coordinator stores a hint for an owner that misses the write. It
// does not if that owner has been away for too long; see Env.Hintable.
//
// Nor does it for a deletion, if the local disk is short of space and the owner is unreachable. The
// hints could then take more space than the deletions free. Anti-entropy delivers the tombstones
// instead, and they are not purged before it has.
func (p *putOp) needsHint(e *env.Env, owner ring.NodeID) bool {
	savesSpace := p.onlyDeletes && e.Replica.DiskState().LacksSpace() && !e.Reachable(owner)
	return e.Hintable(owner) && !savesSpace
}
