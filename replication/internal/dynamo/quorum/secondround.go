package quorum

import (
	"bytes"
	"slices"
	"time"

	"kvd/replication/internal/dynamo/overwrite"
	"kvd/replication/internal/invariants"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// secondRound completes a blind write, which is one without a causal context. In the first round,
// the replicas act as witnesses, and report the values that the write has failed to replace because
// its coordinator lacked them. These are the findings; see witness.go. The second round replaces
// those values, in one of the two forms that package overwrite describes:
//
//   - If they all have earlier timestamps than the write, the write keeps its dot, and its clock is
//     extended to cover them.
//   - Otherwise the value is written again, with a new dot and a timestamp above theirs.
//
// The round is a putOp of its own, which responds to the client. The putOp of the first round
// continues until it has stored its hints.
//
// A dot is the unique ID of a write, and a clock covers the dots of the writes that it replaces;
// see package version. A ceiling is the highest timestamp that the sender allows the write; see
// attempt.go.
type secondRound struct {
	first     []version.Object    // the objects of the first round; indexed like putOp.keyAt
	findings  []overwrite.Finding // of all witnesses together; indexed like first
	hasNewDot bool                // the round takes the second form
	// followsReplica is set unless this node has coordinated the first round as a fallback replica.
	followsReplica bool
}

// minWitnessCheck is when a write first checks whether the witness that it awaits has stopped.
const minWitnessCheck = 10 * time.Millisecond

// actOnFindings decides whether the first round has heard from enough witnesses. If not, it returns
// false, and the write must not report success yet. If so, it calls replaceFound, which starts a
// second round if one is needed, and returns true. isEnough means that W nodes have acknowledged
// the write.
func (p *putOp) actOnFindings(e *env.Env, isEnough bool) bool {
	// These name the values of the parameter keepingDot, which selects the first form.
	const keepDot, allowNewDot = true, false
	switch {
	case p.hasWitnessQuorum(e, keepDot): // a majority has found no later value
		p.replaceFound(e, keepDot)
	case p.hasWitnessQuorum(e, allowNewDot):
		// A majority has compared the write, but one of them has a later value. A further witness
		// often completes a majority without that value. The value is then concurrent with the
		// write, and no new dot is needed.
		if p.awaitsWitness(e, env.SilentAfter) {
			return false
		}
		p.replaceFound(e, allowNewDot)
	case !isEnough: // neither a majority of witnesses nor W acknowledgments yet
		return false
	case p.awaitsWitness(e, maxAwaitTime): // W nodes have it, and a witness may still report
		p.resendToReconnected(e)
		// Check again when the age of the write has doubled, in case the witness has stopped.
		e.WakeAt(p.id, e.Now.Since+max(minWitnessCheck, e.Now.Since-p.began))
		return false
	case p.dependsOnLostDisk(e):
		isAwaited := func(t target) bool {
			isPending := t.node == t.owner && t.state == targetWaiting
			return isPending && !e.IsResponseLost(t.node, t.sent)
		}
		if slices.ContainsFunc(p.targets, isAwaited) && e.Now.Since < p.deadline {
			p.resendToReconnected(e)
			return false
		}
		p.replyInDoubt(e, 0)
	default: // the consistency level allows the write to succeed without a majority
		p.replaceFound(e, allowNewDot)
	}
	return true
}

// replaceFound starts the second round if the findings require one. With keepingDot, it ignores the
// values that only a new dot could replace.
//
// A late second round is dangerous. The client may have given up on this write and written newer
// values, which the witnesses then report as findings. Those must not be replaced, so these time
// limits apply:
//
//   - No second round starts after the deadline.
//   - A client without a deadline may give up at any time, so a value with a later timestamp is
//     replaced only soon after the write began.
//   - For a forwarded write, that shorter limit applies to all values, because the forwarding node
//     does not wait until the deadline.
//
// A write has a ceiling if its sender is able to repeat it; see attempt.go. If such a write misses
// only the shorter limit, it asks for that repeat. Any other late write reports an unknown outcome.
func (p *putOp) replaceFound(e *env.Env, keepingDot bool) {
	needsNewDot := func(f finding) bool { return !keepingDot && f.NeedsNewDot() }
	needsRound := func(f finding) bool { return needsNewDot(f) || len(f.Earlier) > 0 }
	isTooLate := func(f finding) bool {
		// The shorter limit grows with the response time of the witness, but never exceeds the
		// least time for which a forwarding node waits.
		limit := min(2*env.SilentAfter+e.HedgeDelay(f.node), env.MinForwardTimeout)
		if e.Now.Since <= p.began+limit {
			return false
		}
		isForwarded := p.from.Node != ""
		return needsNewDot(f) || (isForwarded && needsRound(f))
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

// planSecondRound combines the findings of all witnesses, separately for each key.
func (p *putOp) planSecondRound(hasNewDot bool) *secondRound {
	r := &secondRound{findings: make([]overwrite.Finding, 1+len(p.others)), hasNewDot: hasNewDot}
	r.followsReplica = slices.ContainsFunc(p.targets, p.isOwnReplica)
	for i := range r.findings {
		_, encoded := p.keyAt(i)
		r.first = append(r.first, mustDecode(bytes.Clone(encoded)))
	}
	for _, f := range p.findings {
		r.findings[f.key] = r.findings[f.key].Merge(f.Finding)
	}
	return r
}

// isOwnReplica reports whether a target is this node in the role of an owner.
func (p *putOp) isOwnReplica(t target) bool {
	return t.node == p.mode.env.Self && t.owner == t.node
}

// highestStamp returns the highest timestamp that the round assigns, or 0 if it assigns none.
func (r *secondRound) highestStamp() (highest version.Stamp) {
	for i := 0; i < len(r.first) && r.hasNewDot; i++ {
		_, stamp := overwrite.Repeat(r.first[i], r.findings[i])
		highest = max(highest, stamp)
	}
	return highest
}

// startSecondRound starts the putOp of the round, and hands the client's request over to it.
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

	if invariants.Enabled {
		p.assertSettlesOnce()
	}
	p.replied = true // q responds in its place
	p.repliedAt = e.Now.Since
	e.Counts.Looked++ // counts second rounds
	q.begin(e)
}

// fill sets up w as the local write of the round, the step in which the coordinator stores it
// (writelocal.go). w already names the keys, and fill adds what to write for each.
func (r *secondRound) fill(w *replica.Work) {
	w.Kind = replica.WorkMerge
	if r.hasNewDot {
		w.Kind = replica.WorkUpdate
		w.IsSecondRound = true
	}

	for i, first := range r.first {
		x := w.KeyAt(i)
		x.Object = overwrite.Extend(first, r.findings[i])
		if !r.hasNewDot {
			continue
		}

		own := overwrite.Value(first)
		seen, stamp := overwrite.Repeat(first, r.findings[i])
		x.Value = own.Value
		x.Tombstone = own.Tombstone
		x.Expires = own.Expires
		x.Seen = seen
		// Newest is the latest timestamp that the write replaces, and the write gets a later one.
		// Together with the ceiling below, that is exactly stamp.
		x.Newest = stamp - 1
		// The keys of an atomic batch all get the highest of these timestamps, so that the same
		// batch wins for each.
		replica.SetCeiling(x, stamp)
	}
}

// sentObject returns the object to send to the replicas for the i-th key of the local write w, its
// encoding, and the dot of the write. That is normally the result of the write. A second round that
// keeps the dot is a merge, and sends its input instead: the merged local object may contain part
// of a batch that is not durable yet, and must not leave this node; see batch.go.
func sentObject(w *replica.Work, i int) (version.Object, []byte, version.Dot) {
	x := w.KeyAt(i)
	if w.Kind == replica.WorkMerge {
		return x.Object, x.Object.AppendTo(nil), overwrite.Value(x.Object).Dot
	}
	return x.Result.Object, x.Result.Encoded, x.Result.Dot
}
