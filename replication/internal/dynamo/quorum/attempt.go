package quorum

import (
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/internal/sender"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// This file keeps the timestamp of a write within two ceilings. One is the sender's, if the write
// is an attempt that may be repeated; see package sender. The other protects the later writes of a
// client that has given up; see replica.SetCeiling.

// stampAt returns the lowest timestamp of a wall clock time.
func stampAt(wallMillis int64) version.Stamp { return version.Stamp(wallMillis) << 16 }

// senderCeiling returns 0 if the write is not an attempt.
func (p *putOp) senderCeiling() version.Stamp { return stampAt(int64(p.op.Ceiling)) }

func (p *putOp) floor() version.Stamp { return stampAt(int64(p.op.Floor)) }

// exceedsSenderCeiling reports whether a timestamp is above the sender's ceiling.
func (p *putOp) exceedsSenderCeiling(stamp version.Stamp) bool {
	return p.op.Ceiling != 0 && stamp > p.senderCeiling()
}

// chooseCeiling sets the ceiling of the local write. It returns false if it has refused the write.
func (p *putOp) chooseCeiling(e *env.Env) bool {
	earliest := stampAt(e.Now.WallMillis - sender.MaxLateness.Milliseconds())
	if p.exceedsSenderCeiling(earliest) || p.exceedsSenderCeiling(p.newest+1) {
		e.Respond(p.from, p.refusal(e, p.newest))
		return false
	}
	p.ceiling = p.senderCeiling()
	// With a context, a write to a siblings bucket replaces only what its client has read.
	mayReplaceNewer := !p.op.HasContext || e.Config.Policy(p.op.Key) == version.LastWriterWins
	own := stampAt(e.Now.WallMillis + env.SilentAfter.Milliseconds())
	if mayReplaceNewer && own > max(p.newest, p.floor()) && !p.exceedsSenderCeiling(own) {
		p.ceiling = own
	}
	return true
}

// bound applies the ceiling and the floor to one key of the local write.
func (p *putOp) bound(e *env.Env, x *replica.Work) {
	replica.SetCeiling(x, p.ceiling)
	if p.op.Floor == 0 {
		return
	}
	x.Newest = max(x.Newest, p.floor())
	// An abandoned delete needs no marker, because a tombstone hides no sibling.
	if !x.Tombstone && e.Config.Policy(x.Key) == version.KeepSiblings {
		abandoned := version.Sibling{Value: x.Value, Expires: x.Expires, Stamp: p.floor()}
		x.Seen = x.Seen.WithMarker(abandoned)
	}
}

// foundNewer handles a local write that has found a value above its ceiling.
func (p *putOp) foundNewer(e *env.Env, found version.Stamp) {
	switch {
	case p.second != nil:
		p.second.hasNewDot = false
		p.begin(e)
	case p.op.Ceiling != 0 && (p.ceiling == p.senderCeiling() || found >= p.senderCeiling()):
		e.Respond(p.from, p.refusal(e, found))
	case found >= stampAt(e.Now.WallMillis+1): // it comes from a clock that is ahead
		p.ceiling = p.senderCeiling()
		p.begin(e)
	case e.HasDiskHungSince(p.began): // only a client that is still waiting may repeat the write
		p.refuseAsUnavailable(e)
	default: // the write has only queued
		p.refuse(e, wire.ErrOverloaded)
	}
}

// refusal returns the response that asks the sender for a ceiling above a timestamp.
func (p *putOp) refusal(e *env.Env, stamp version.Stamp) []byte {
	return sender.Refusal{MayBeApplied: p.written, Needed: uint64(stamp >> 16),
		WallMillis: e.Now.WallMillis}.Encode()
}

// replySuccess tells the sender of an attempt when it began.
func (p *putOp) replySuccess(e *env.Env, response []byte) {
	if p.op.Ceiling != 0 {
		began := e.Now.WallMillis - (e.Now.Since - p.began).Milliseconds()
		response = sender.AppendClock(response, began)
	}
	p.reply(e, response)
}
