package quorum

import (
	"slices"

	"kvd/replication/internal/invariants"
	"kvd/replication/internal/member/env"
	"kvd/replication/ring"
)

// This file states the invariants of writes, reads and scans. It restates the quorum rules instead
// of calling ring.Placement.IsQuorum, so that a mistake there cannot hide itself.

// distinct returns the number of different nodes in a list, which it reorders.
func distinct(nodes []ring.NodeID) int {
	slices.Sort(nodes)
	return len(slices.Compact(nodes))
}

// required returns how many of n replicas a level requires. A set that is smaller than the level
// requires all its replicas.
func required(level ring.Level, n int) int {
	if level == ring.Quorum {
		return n/2 + 1
	}
	return min(int(level), n)
}

// assertState checks a write that handles an event.
func (p *putOp) assertState(e *env.Env) {
	invariants.Assert(e.Ops[p.id] == p && !p.isOver, "a write that has ended handles no event")
	invariants.Assert(p.written || p.object == nil, "only the local write produces the object")
	invariants.Assert(p.replied || !p.lingering, "a write keeps its request until it responds")
	invariants.Assert(p.replied == p.hasSettled,
		"a write is marked as replied once it has responded, or has a second round that will")
	invariants.Assert(len(p.findings) == 0 || (!p.op.HasContext && p.second == nil),
		"only the first round of a blind write has findings")
	invariants.Assert(p.isTarget(e.Self) || p.isOnlySent, "the coordinator stores the write itself")
	isOwner := slices.ContainsFunc(p.targets, p.isOwnReplica)
	invariants.Assert(p.op.Sloppy || p.lingering || isOwner || p.isOnlySent,
		"only a sloppy write is coordinated by a fallback replica")

	for i, t := range p.targets {
		isRival := func(u target) bool { return u.node == t.node && u.state != targetAcked }
		isOpen := t.node != e.Self && t.state != targetAcked
		invariants.Assert(!isOpen || !slices.ContainsFunc(p.targets[:i], isRival),
			"the response of a peer concerns only one target")
	}
}

// assertSettlesOnce is called when the write responds, or passes its request on.
func (p *putOp) assertSettlesOnce() {
	invariants.Assert(!p.hasSettled, "a write responds once")
	p.hasSettled = true
}

// assertSuccess checks a write that reports success.
func (p *putOp) assertSuccess(e *env.Env) {
	sets := [][]ring.NodeID{e.Place.Owners(p.part)}
	if move := e.Place.Move(p.part); move != nil && move.Moving() {
		sets = [][]ring.NodeID{move.From, move.To}
	}

	for _, set := range sets {
		var nodes, owners, ownCopies []ring.NodeID
		for _, t := range p.targets {
			if t.state == targetAcked && slices.Contains(set, t.owner) {
				nodes = append(nodes, t.node)
				owners = append(owners, t.owner)
			}
			if t.state == targetAcked && t.node == t.owner && slices.Contains(set, t.node) {
				ownCopies = append(ownCopies, t.node)
			}
		}

		need := required(p.op.Level, len(set))
		invariants.Assert(distinct(nodes) >= need,
			"a write succeeds only with W distinct nodes in every replica set")
		invariants.Assert(distinct(owners) >= need,
			"an owner and its fallback replica count once toward W")
		invariants.Assert(p.op.Sloppy || distinct(ownCopies) >= need,
			"only a sloppy write counts a fallback replica")
	}
}

// assertSuccess checks a read that returns g.merged.
func (g *getOp) assertSuccess(e *env.Env) {
	digest := g.merged.Digest()
	isSamePlacement := g.epoch == e.Place.EpochOf(g.part)
	var responders, upToDate []ring.NodeID
	for _, q := range g.queries {
		if q.state == queryWaiting || q.state == queryFailed {
			continue
		}
		responders = append(responders, q.node)
		if q.state == queryCurrent || (q.state == queryResponded && q.digest == digest) {
			upToDate = append(upToDate, q.node)
		}
		invariants.Assert(g.op.Sloppy || !isSamePlacement || e.Place.Writes(q.node, g.part),
			"only a sloppy read uses a fallback replica")
	}

	isOwner := func(id ring.NodeID) bool { return e.Place.Owns(id, g.part) }
	invariants.Assert(digest != 0 || g.isRepairing || slices.ContainsFunc(responders, isOwner),
		"only an owner can tell that a key is absent")
	need := required(g.op.Level, len(e.Place.Owners(g.part)))
	invariants.Assert(!isSamePlacement || distinct(responders) >= need,
		"a read succeeds only with R distinct nodes")
	if (g.need > 1 || g.op.Synced) && !e.Off.ReadRepair {
		invariants.Assert(distinct(upToDate) >= g.need,
			"a read responds only once R replicas need no repair, so no later read goes back")
	}
}

// assertEnd checks a read that responds to its waiters.
func (g *getOp) assertEnd() {
	invariants.Assert(!g.isOver, "a read responds once")
	invariants.Assert(len(g.waiters) <= g.firstWaiters,
		"a read shares no response that was requested before it arrived")
}

// assertComplete checks a scan whose pages are about to be merged.
func (s *scanOp) assertComplete(e *env.Env) {
	invariants.Assert(e.Ops[s.id] == s, "a scan responds once")

	var responders []ring.NodeID
	for _, p := range s.pages {
		if p.state != queryResponded {
			continue
		}
		responders = append(responders, p.node)
		isSame := func(o page) bool {
			return o.full && o.state == queryResponded && o.sum() == p.digest
		}
		invariants.Assert(p.full || slices.ContainsFunc(s.pages, isSame),
			"a scan merges a page for each digest that it has received")
	}

	isOwner := func(id ring.NodeID) bool { return e.Place.Owns(id, s.op.Part) }
	invariants.Assert(slices.ContainsFunc(responders, isOwner),
		"a scan includes an owner, because a fallback replica lacks the older keys")
	invariants.Assert(s.op.Sloppy || s.epoch != e.Place.EpochOf(s.op.Part) ||
		len(env.Pick(responders, isOwner)) == len(responders),
		"only a sloppy scan uses a fallback replica")
	need := required(s.op.Level, len(e.Place.Owners(s.op.Part)))
	invariants.Assert(s.epoch != e.Place.EpochOf(s.op.Part) || distinct(responders) >= need,
		"a scan succeeds only with R distinct nodes")
}
