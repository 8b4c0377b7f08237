package quorum

import (
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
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
		Key: op.Key, Value: op.Value, Expires: expires, Tombstone: op.Tombstone, Seen: p.seen,
		Newest: p.newest, Blind: !op.HasContext && p.second == nil, Durability: op.Durability}
	p.addOthers(e, w) // the further keys of a batch
	if p.second != nil {
		p.second.fill(w) // a second round derives its write from the findings of the first
	} else {
		for i := range w.NumKeys() {
			p.applyStampBounds(e, w.KeyAt(i)) // the ceiling and, for a repeat, the marker
		}
	}

	// Record this node's result as a witness. That is done for every write, but is used only if the
	// write is blind. The local write then replaces all values that this node has, so there are no
	// findings, and the comparison is complete at once. However, a node that may have missed
	// acknowledged writes proves nothing by finding none. Its comparison is inconclusive, and does
	// not count toward the majority of witnesses.
	if t := p.targetOf(e.Self); t != nil {
		t.comparison = inconclusive
		if p.mode.isConclusiveWitness(p.part) {
			t.comparison = compared
		}
	}

	// Some hints are known to be needed already, and are stored together with the value: for the
	// owners without a target, and for the owner whose fallback replica this node is. w.Targets
	// lists the owners that get these hints, and is not the same list as p.targets.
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

	// A fallback replica deletes its copy of the key when it has delivered the hint, so a copy
	// without a hint would stay forever, and must not be stored. This node has no hint to store if
	// all owners are usable, so that none needs a fallback replica. That happens, for example, if
	// the write began here on an owner, the partition has since moved away, and begin has run again
	// for a retry or for a second round.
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
	o, encoded := sentObject(w, 0)
	p.written = true
	p.object = encoded
	p.seen = o.Clock
	p.newest = o.MaxStamp()
	p.scratch = replica.RetainScratch(w)
	p.mode.retireMarkers(p.op.Key, o)
	p.op.Value = nil
	p.op.Others = nil

	for i := range p.others {
		o, p.others[i].object = sentObject(w, 1+i)
		p.mode.retireMarkers(p.others[i].Key, o)
		p.others[i].Value = nil
	}
}
