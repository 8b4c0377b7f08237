package quorum

import (
	"bytes"
	"slices"
	"time"

	"kvd/replication/internal/dynamo/overwrite"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// secondRound replaces the values that the witnesses of a write have found. It is a putOp of its
// own, which responds to the client. The first one continues until it has stored its hints.
type secondRound struct {
	first     []version.Object // by key
	findings  []overwrite.Finding
	hasNewDot bool
}

// minWitnessCheck is when a write first checks whether the witness that it awaits has stopped.
const minWitnessCheck = 10 * time.Millisecond

// settle acts on the findings of the witnesses. It returns false if the write must not report
// success yet. isEnough means that W nodes have acknowledged it.
func (p *putOp) settle(e *env.Env, isEnough bool) bool {
	switch {
	case p.hasWitnessQuorum(e, true):
		p.replaceFound(e, true)
	case p.hasWitnessQuorum(e, false):
		// A further witness often shows that the later value is concurrent.
		if p.awaitsWitness(e, env.SilentAfter) {
			return false
		}
		p.replaceFound(e, false)
	case !isEnough:
		return false
	case p.awaitsWitness(e, maxAwaitTime):
		p.resendToReconnected(e)
		e.WakeAt(p.id, e.Now.Since+max(minWitnessCheck, e.Now.Since-p.began))
		return false
	default: // the consistency level allows it to succeed without a majority
		p.replaceFound(e, false)
	}

	return true
}

// replaceFound starts the second round if one is needed. It reports an unknown outcome instead if
// the client may have given up, and written the values that were found. A client without a deadline
// may do so at any time, so a later value is replaced only soon after the write began. For a
// forwarded write that holds for all values, because its sender does not wait for the deadline.
func (p *putOp) replaceFound(e *env.Env, keepingDot bool) {
	needsNewDot := func(f finding) bool { return !keepingDot && f.NeedsNewDot() }
	needsRound := func(f finding) bool { return needsNewDot(f) || len(f.Earlier) > 0 }
	isTooLate := func(f finding) bool {
		limit := min(2*env.SilentAfter+e.HedgeDelay(f.node), env.ForwardPatience)
		return e.Now.Since > p.began+limit &&
			(needsNewDot(f) || (p.from.Node != "" && needsRound(f)))
	}

	if !slices.ContainsFunc(p.findings, needsRound) {
		return
	}

	r := p.planSecondRound(slices.ContainsFunc(p.findings, needsNewDot))
	isLate := slices.ContainsFunc(p.findings, isTooLate)
	stamp := r.highestStamp()
	switch {
	case e.Now.Since >= p.deadline || (isLate && p.op.Ceiling == 0):
		p.replyInDoubt(e, 0)
	case isLate || p.exceedsSenderCeiling(stamp): // a sender that is still waiting repeats it
		p.reply(e, p.refusal(e, stamp))
	default:
		p.startSecondRound(e, r)
	}
}

func (p *putOp) planSecondRound(hasNewDot bool) *secondRound {
	r := &secondRound{findings: make([]overwrite.Finding, 1+len(p.others)), hasNewDot: hasNewDot}
	for i := range r.findings {
		_, encoded := p.keyAt(i)
		r.first = append(r.first, mustDecode(bytes.Clone(encoded)))
	}
	for _, f := range p.findings {
		r.findings[f.key] = r.findings[f.key].Merge(f.Finding)
	}
	return r
}

// highestStamp returns the highest timestamp that the round assigns, or 0 if it assigns none.
func (r *secondRound) highestStamp() (highest version.Stamp) {
	for i := 0; i < len(r.first) && r.hasNewDot; i++ {
		_, stamp := overwrite.Repeat(r.first[i], r.findings[i])
		highest = max(highest, stamp)
	}
	return highest
}

func (p *putOp) startSecondRound(e *env.Env, r *secondRound) {
	q := p.mode.newPut()
	q.from = p.from
	q.op = p.op
	q.part = p.part
	q.deadline = p.deadline
	q.need = p.need
	q.second = r
	q.onlyDeletes = p.onlyDeletes
	for _, o := range p.others {
		q.others = append(q.others, otherWrite{Write: wire.Write{Key: o.Key}})
	}
	p.replied = true
	p.repliedAt = e.Now.Since
	e.Counts.Looked++
	q.begin(e)
}

// fill turns the keys of w into the local write of the round.
func (r *secondRound) fill(w *replica.Work) {
	w.Kind = replica.WorkMerge
	if r.hasNewDot {
		w.Kind = replica.WorkUpdate
	}

	for i, first := range r.first {
		x := w.KeyAt(i)
		if !r.hasNewDot {
			x.Object = overwrite.Extend(first, r.findings[i])
			continue
		}

		own := overwrite.Value(first)
		seen, stamp := overwrite.Repeat(first, r.findings[i])
		x.Value = own.Value
		x.Tombstone = own.Tombstone
		x.Expires = own.Expires
		x.Seen = seen
		x.Newest = stamp - 1
		// A value that has arrived here meanwhile may have seen the first round.
		replica.SetCeiling(x, stamp)
	}
}

// sentObject returns the object that the local write w has for the replicas, for its i-th key.
// A merge sends what it was given, because the local object may contain part of an unsynced batch.
func sentObject(w *replica.Work, i int) (version.Object, []byte) {
	x := w.KeyAt(i)
	if w.Kind == replica.WorkMerge {
		return x.Object, x.Object.AppendTo(nil)
	}
	return x.Result.Object, x.Result.Encoded
}
