package linear

import (
	"time"

	"kvd/replication/internal/cas"
	"kvd/replication/internal/dynamo/verdict"
	"kvd/replication/internal/member/env"
	"kvd/replication/ring"
	"kvd/replication/version"
)

// This file chooses the leader of a partition. Paxos is safe whichever nodes start rounds, so these
// rules affect only availability.
//
// An owner that is not the leader redirects a forwarded request: it responds with the name of the
// leader (request.go). To nominate a node is to ask it to replace the leader. Package env
// classifies a peer in these ways:
//
//   - Silent: it has not responded to pings for too long.
//   - Failing: it is silent or unreachable, or its disk has stalled.
//   - Stuck: it has completed no request for much longer than usual.
//   - Suspect: its verdict is not healthy, for example because it is slow; see package verdict.
//
// These rules move the leadership to an owner that all nodes can reach:
//
//   - The first responsive owner replaces a leader that is silent or slow.
//   - A node that has just lost a round to a leader that it cannot reach does not take over again,
//     because the two would keep deposing each other. It turns to another owner. So does a node
//     that has recently failed to reach most owners, such as one that loses many packets.
//   - A node that is redirected to a leader that it cannot reach nominates the redirecting owner,
//     which reaches both. So does a node that is redirected in a circle, because each owner
//     believes that another one leads.
//   - A node that cannot reach a majority starts no round. It could not complete one, but
//     might still depose the leader. Raft's pre-vote has the same purpose. It also resigns to the
//     nodes that forward requests to it; see Env.ResignIfCutOff.
//
// A leaderOp (leader.go) is this node's role as the leader of one partition. Its leader.Round is 0
// while this node does not lead. Mode.knownLeaders has the last known leader of each partition.
// Three timers in a leaderOp limit how often the leader changes:
//
//   - nextRoundAt ends the short, random pause after a lost round. The pause can be skipped if
//     hasLostOnce is set, that is, if no other loss has preceded that one within yieldTime.
//   - yieldUntil ends the longer period after a lost round in which this node may leave the
//     leadership to the other owners; see yields.
//   - nextNomination is the earliest time at which this node accepts another nomination.

const (
	// yieldTime is how long a node that has lost a round leaves the leadership to the other owners.
	yieldTime = 3 * time.Second
	// nominationInterval bounds the changes of leader if no owner is reachable from all nodes.
	nominationInterval = time.Second
)

// mayLead reports whether this node can be the leader of a partition. It must know its incarnation
// (Ready), have a disk ID to vote under, and be an owner whose acceptor can vote. Its peers must
// also accept its requests, which they drop while it is quarantined; see env.Env.Quarantine.
func (lm *Mode) mayLead(part ring.Partition) bool {
	return lm.env.Ready && lm.env.Config.Disk != 0 && lm.env.Place.Writes(lm.env.Self, part) &&
		lm.env.Replica.CanVote(part) && !lm.env.IsQuarantined()
}

// leaderOf returns the node that should lead a partition, or "" if there is none. A suspect node is
// the last choice.
func (lm *Mode) leaderOf(part ring.Partition) ring.NodeID {
	if l := lm.leaderOps.get(part); l != nil && l.leader.Round != 0 && lm.mayLead(part) {
		return lm.env.Self
	}
	if id := lm.chooseLeader(part, lm.env.IsSuspect); id != "" {
		return id
	}
	return lm.chooseLeader(part, lm.env.IsSilent)
}

// isUsableLeader reports whether a node can serve as a leader. Slow responses alone do not rule it
// out: a leader waits for the same acceptors as its successor would. leaderOf merely prefers a node
// that is not suspect, if there is one.
func isUsableLeader(e *env.Env, id ring.NodeID) bool {
	return id == e.Self || (!e.IsFailing(id) && !e.IsStuck(id))
}

// chooseLeader returns the last known leader, or else the first owner, that is usable and not
// avoided.
func (lm *Mode) chooseLeader(part ring.Partition, isAvoided func(ring.NodeID) bool) ring.NodeID {
	e := lm.env
	known := lm.knownLeaders[part]
	isEligible := func(id ring.NodeID) bool { return isUsableLeader(e, id) && !isAvoided(id) }
	switch {
	case known == e.Self && lm.mayLead(part): // another node has redirected here
		return known
	case known != e.Self && e.Place.Writes(known, part) && isEligible(known):
		return known
	}

	isCandidate := lm.mayLead(part) && !lm.yields(part)
	for _, id := range e.Place.Owners(part) {
		if isEligible(id) && (id != e.Self || isCandidate) {
			return id
		}
	}
	return ""
}

// passOver turns from an owner that ignores its nominations, such as one that is not ready yet, to
// the next one. If there is none, this node leads, even though it would rather yield.
func (lm *Mode) passOver(owner ring.NodeID, part ring.Partition) {
	isAvoided := func(id ring.NodeID) bool { return id == owner }
	switch next := lm.chooseLeader(part, isAvoided); {
	case next != "":
		lm.knownLeaders[part] = next
	case lm.mayLead(part) && lm.env.HasSteadyQuorum(part):
		lm.knownLeaders[part] = lm.env.Self
	}
}

// yields reports whether this node leaves it to another owner to replace the known leader, because
// the fault is probably in this node's own links.
func (lm *Mode) yields(part ring.Partition) bool {
	if lm.knownLeaders[part] == "" {
		return false
	}

	if l := lm.leaderOps.get(part); l != nil {
		// On a bad link, each of two nodes considers the other one slow.
		hasLostToSlow := lm.env.Now.Since < l.yieldUntil &&
			lm.env.Verdict(lm.knownLeaders[part]) == verdict.Slow
		if hasLostToSlow || l.isCutOffFromWinner(lm.env) {
			return true
		}
	}
	return !lm.env.HasSteadyQuorum(part)
}

// isCutOffFromWinner reports whether this node has just lost a round to one that it cannot reach.
func (l *leaderOp) isCutOffFromWinner(e *env.Env) bool {
	return e.Now.Since < l.yieldUntil && e.IsSilent(l.mode.knownLeaders[l.part])
}

// isPausing reports whether the pause after a lost round still prevents another. The pause keeps
// two nodes from deposing each other in turn. However, a node that has missed a round learns of it
// only by losing, perhaps after the winner has failed. A single loss to a silent or slow node
// therefore causes no pause.
func (l *leaderOp) isPausing(e *env.Env) bool {
	winner := l.mode.knownLeaders[l.part]
	isReplaceable := e.IsSilent(winner) || e.Verdict(winner) == verdict.Slow
	return e.Now.Since < l.nextRoundAt && !(l.hasLostOnce && isReplaceable)
}

// pausesBeyond reports whether such a pause prevents a round of this node until after t.
func (lm *Mode) pausesBeyond(part ring.Partition, t time.Duration) bool {
	l := lm.leaderOps.get(part)
	return l != nil && l.leader.Round == 0 && l.isPausing(lm.env) && l.nextRoundAt > t
}

func (l *leaderOp) mayBeginRound(e *env.Env) bool {
	return !l.isPausing(e) && l.mode.mayLead(l.part) && e.QuorumReplies(l.part)
}

// beginRound tries to make this node the leader, unless it must wait.
func (l *leaderOp) beginRound(e *env.Env) {
	if !l.mayBeginRound(e) {
		return
	}
	l.leader.Proposer = version.MakeActor(e.Self.Number(), e.Replica.Incarnation())

	// If this cluster was the target of a mirror and has taken over from its source, all new
	// versions must exceed those of the source, which the setting VersionsAbove bounds. A version
	// is a position within a round, so it suffices to begin a later round than the one that
	// contains that bound. The same goes for the versions on lost disks.
	mirrored := cas.At(e.Topology.Settings.VersionsAbove()).Round()
	l.leader.Begin(max(e.Replica.PromisedRound(l.part), mirrored))
}

// lost records the winner of a lost round, and backs off for a random time so that two nodes do not
// preempt each other forever. The pause is 50 to 200 ms, and doubles with each of the next three
// consecutive losses.
func (l *leaderOp) lost(e *env.Env, leader version.Actor) {
	if m, ok := e.Place.ByNumber(leader.Node()); ok {
		l.mode.knownLeaders[l.part] = m.ID
		e.Probe(m.ID)
	}
	pause := 50*time.Millisecond + time.Duration(e.Config.Rand.Int64N(int64(150*time.Millisecond)))
	l.nextRoundAt = e.Now.Since + pause<<min(l.lostRounds, 3)
	l.hasLostOnce = e.Now.Since >= l.yieldUntil
	l.yieldUntil = e.Now.Since + yieldTime
	l.lostRounds++
}

// isNomination recognizes the message of Env.Nominate, which has the form of a response for round
// 0, a round that no leader uses. A diagnostic query of the acceptors (see promiseWaiter) gets
// responses for round 0 too, but those have an ID.
func isNomination(m *cas.Message) bool {
	return m.Kind == cas.Confirmed && m.Round == 0 && m.ID == 0
}

// nominated handles a nomination of this node: it begins a round to take over from the given
// leader. It ignores the nomination if that leader has been replaced already, if it has just
// accepted another, or if it is pausing after repeated losses.
func (lm *Mode) nominated(part ring.Partition, leader version.Actor) {
	e := lm.env
	l := lm.leaderOpOf(part)

	// The nomination is current if it names the last reported leader while this node has no round,
	// or the leader of a later round that the local acceptor has promised.
	isCurrent := l.leader.Round == 0 && lm.knownLeaders[part].Number() == leader.Node()
	if !isCurrent && l.leader.Round < e.Replica.PromisedRound(part) {
		isCurrent = lm.promisedLeader(part).Number() == leader.Node()
	}
	isPausing := e.Now.Since < l.nextRoundAt && !l.hasLostOnce
	if !isCurrent || e.Now.Since < l.nextNomination || isPausing {
		return
	}

	l.nextRoundAt = 0
	l.nextNomination = e.Now.Since + nominationInterval
	l.beginRound(e)
	l.advance(e)
}
