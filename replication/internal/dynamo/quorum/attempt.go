package quorum

import (
	"kvd/replication/internal/invariants"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/internal/sender"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// A write can be delayed until its client has given up on it and has written newer values. It must
// not replace those. For example, a client sends x=1, times out, and writes x=2 through another
// node. If x=1 were applied only then, it would get the later timestamp and replace x=2.
//
// The timestamp of a write therefore has an upper bound, the ceiling, and the local write fails if
// the key has a value at or above it; see replica.SetCeiling. In the example, x=2 is above the
// ceiling of x=1, and survives. There are two ceilings, and the lower one normally applies:
//
//   - The sender's ceiling comes with a write that its client or a forwarding node may repeat. Each
//     transmission of such a write is an attempt. A repeat also has a floor, the highest ceiling of
//     the abandoned attempts, and gets a timestamp above it; see package sender.
//   - The coordinator's own ceiling lies env.SilentAfter after the arrival of the write, which is
//     how long a node may be silent before others take its place. It protects the later writes of a
//     client that gives up while the write waits for the local store.
//
// The methods here belong to putOp, the coordinator's state for one write (write.go). The local
// write is its first step, which stores the write on the coordinator and assigns the timestamp.
// p.op.Ceiling and p.op.Floor are in wall clock milliseconds, and p.newest is the latest timestamp
// in the write's causal context.

// stampAt returns the lowest timestamp of a wall clock time. A version.Stamp has the milliseconds
// in its high bits, and a counter in its low 16 bits.
func stampAt(wallMillis int64) version.Stamp { return version.Stamp(wallMillis) << 16 }

// senderCeiling returns the sender's ceiling as a timestamp, or 0 if the write is not an attempt.
func (p *putOp) senderCeiling() version.Stamp { return stampAt(int64(p.op.Ceiling)) }

// floor returns the floor as a timestamp, or 0 unless the write repeats an abandoned attempt.
func (p *putOp) floor() version.Stamp { return stampAt(int64(p.op.Floor)) }

// exceedsSenderCeiling reports whether a timestamp is above the sender's ceiling.
func (p *putOp) exceedsSenderCeiling(stamp version.Stamp) bool {
	return p.op.Ceiling != 0 && stamp > p.senderCeiling()
}

// chooseCeiling sets the ceiling of the local write. It returns false if it has refused the write.
func (p *putOp) chooseCeiling(e *env.Env) bool {
	// The sender's ceiling is too low if it has long passed, or if the write has seen a timestamp
	// that reaches it. The former shows a wrong estimate of this node's clock, and is judged only
	// on arrival: the time of a fetch (fetch.go) would count against every repeat on a slow
	// network.
	earliest := stampAt(e.Now.WallMillis - sender.MaxLateness.Milliseconds())
	isLate := p.fetched == nil && p.exceedsSenderCeiling(earliest)
	if isLate || p.exceedsSenderCeiling(p.newest+1) {
		p.respond(e, p.refusal(e, p.newest))
		return false
	}

	p.ceiling = p.senderCeiling()

	// The coordinator's ceiling is needed only if the write could replace a newer value. A write
	// with a causal context to a bucket that keeps siblings cannot: it replaces only what its
	// client has read. The ceiling must also leave room for a timestamp above the context and the
	// floor.
	mayReplaceNewer := !p.op.HasContext || p.op.OnlyExpiry ||
		e.Config.Policy(p.op.Key) == version.LastWriterWins
	limit := stampAt(e.Now.WallMillis + env.SilentAfter.Milliseconds()) // the coordinator's ceiling
	if mayReplaceNewer && limit > max(p.newest, p.floor()) && !p.exceedsSenderCeiling(limit) {
		p.ceiling = limit
	}
	return true
}

// applyStampBounds applies the ceiling and the floor to x, one key of the local write.
func (p *putOp) applyStampBounds(e *env.Env, x *replica.Work) {
	x.FirstSent = p.op.FirstSent
	replica.SetCeiling(x, p.ceiling)
	if p.op.Floor == 0 {
		return
	}
	x.Newest = max(x.Newest, p.floor())

	// In a bucket that keeps siblings, an abandoned attempt would survive beside its repeat. The
	// repeat therefore adds a marker to its causal context. That is a clock entry which identifies
	// the abandoned value, so that a merge drops that value as replaced; see package version. An
	// abandoned delete needs no marker, because a tombstone hides no sibling.
	if !x.Tombstone && !p.op.OnlyExpiry && e.Config.Policy(x.Key) == version.KeepSiblings {
		abandoned := version.Sibling{Value: x.Value, Expires: x.Expires, Stamp: p.floor()}
		x.Seen = x.Seen.WithMarker(abandoned)
	}
}

// ceilingExceeded handles a local write that has written nothing, because the key has a value at or
// above the ceiling. The parameter found is the timestamp of that value.
func (p *putOp) ceilingExceeded(e *env.Env, found version.Stamp) {
	isAttempt := p.op.Ceiling != 0
	switch {
	case isAttempt && (p.ceiling == p.senderCeiling() || found >= p.senderCeiling()):
		// Only the sender can raise its ceiling.
		p.respond(e, p.refusal(e, found))
	case found >= stampAt(e.Now.WallMillis+1):
		// The value lies in the future, so it comes from a clock that is ahead and does not show
		// that this write is late. Try again without the coordinator's ceiling.
		p.ceiling = p.senderCeiling()
		p.begin(e)
	case e.HasDiskHungSince(p.began):
		// The write is late because the disk hung. Only a client that is still waiting may repeat
		// it.
		p.refuseAsUnavailable(e)
	default:
		// The write is late because it waited in a queue.
		p.refuse(e, wire.ErrOverloaded)
	}
}

// refusal returns the response that asks the sender to repeat the write with a ceiling above stamp.
func (p *putOp) refusal(e *env.Env, stamp version.Stamp) []byte {
	mayBeApplied := p.written || p.second != nil
	return sender.Refusal{MayBeApplied: mayBeApplied, Needed: uint64(stamp >> 16),
		WallMillis: e.Now.WallMillis}.Encode()
}

// replySuccess responds with success. The response to an attempt also has the wall clock time at
// which the write began, from which the sender estimates this node's clock for later ceilings.
func (p *putOp) replySuccess(e *env.Env, response []byte) {
	if invariants.Enabled {
		p.assertSuccess(e)
	}
	if p.op.Ceiling != 0 {
		began := e.Now.WallMillis - (e.Now.Since - p.began).Milliseconds()
		response = sender.AppendClock(response, began)
	}
	p.reply(e, response)
}
