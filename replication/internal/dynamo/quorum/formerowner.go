package quorum

import (
	"kvd/replication/internal/dynamo/overwrite"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// The move of a partition can end between the two rounds of a blind write (secondround.go). Its
// coordinator is then a former owner, and must not store the second round, because no hint would
// ever remove that copy. What it does instead depends on the form of the round:
//
//   - A round that keeps its dot consists of the findings and the object of the first round. The
//     former owner only sends it to the present owners.
//   - A new dot needs a local write, so an owner repeats the write, as it would after a failure of
//     the coordinator; see package sender.

// hasLostPartition reports whether p is a second round whose coordinator was a regular replica in
// the first round, and no longer is one.
func (p *putOp) hasLostPartition(e *env.Env) bool {
	return p.second != nil && p.second.followsReplica && !p.coordinatesAsReplica(e)
}

// sendWithoutStoring takes the place of the local write in a second round that keeps its dot.
func (p *putOp) sendWithoutStoring(e *env.Env) {
	p.isOnlySent = true
	w := &replica.Work{Key: p.op.Key}
	p.addOthers(e, w)
	p.second.fill(w)
	p.keepObjects(w)
	p.sendToTargets(e, 0)
	p.check(e)
}

// repeatAtOwner takes the place of a second round with a new dot. If the write has a ceiling, its
// sender makes the repeat. Otherwise this node does.
func (p *putOp) repeatAtOwner(e *env.Env) {
	if p.op.Ceiling != 0 {
		p.respond(e, p.refusal(e, p.second.highestStamp()))
		return
	}

	// The first round has dropped the values of the request, but its objects have them.
	op := p.op
	op.Others = nil
	var latest version.Stamp
	for i, first := range p.second.first {
		own := overwrite.Value(first)
		latest = max(latest, own.Stamp)
		if i == 0 {
			op.Value = own.Value
			continue
		}
		op.Others = append(op.Others,
			wire.Write{Key: p.others[i-1].Key, Value: own.Value, Tombstone: own.Tombstone})
	}

	if isForwarded := e.ForwardRepeat(p.from, &op, latest, p.deadline); !isForwarded {
		p.refuseAsUnavailable(e)
	}
}
