package linear

import (
	"slices"

	"kvd/replication/internal/cas"
	"kvd/replication/internal/invariants"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// This file states the invariants by which this package meets the requirements of package cas, and
// those of its own operations.

// assertQuorum checks nodes that count as a quorum. It restates the rule, so that no change to the
// consistency levels of package ring can weaken Paxos unnoticed.
func (l *leaderOp) assertQuorum(nodes []ring.NodeID) {
	hasMajority := func(owners []ring.NodeID) bool {
		count := 0
		for _, id := range owners {
			if slices.Contains(nodes, id) {
				count++
			}
		}
		return len(owners) == 0 || count > len(owners)/2
	}

	place := l.mode.env.Place
	isQuorum := hasMajority(place.Owners(l.part))
	if move := place.Move(l.part); move != nil && move.Moving() {
		isQuorum = hasMajority(move.From) && hasMajority(move.To)
	}
	invariants.Assert(isQuorum, "a quorum has a majority of every replica set")
}

// checkInvariants checks the state of a leader after advance.
func (l *leaderOp) checkInvariants(e *env.Env) {
	invariants.Assert(env.ShardOf(l.part) == e.Shard, "only the shard of a partition leads it")
	invariants.Assert(l.leader.Round == 0 || l.leader.Proposer.Node() == e.Self.Number(),
		"a node begins rounds only in its own name")
	invariants.Assert(!l.leader.IsBusy() || (e.Ops[l.id] == l && l.alarm != 0),
		"a leader with work has an alarm to resend its messages")
}

// assertDurable checks a response of the local acceptor that is about to be sent.
func assertDurable(w *replica.Work) {
	m := &w.Question.Response
	isBinding := m.Verdict == cas.Done && (m.Kind == cas.Promised || m.Kind == cas.Accepted)
	invariants.Assert(!isBinding || w.Result.Durable,
		"a promise or a vote is sent only once it is durable")
}

// checkInvariants checks the state of a request that waits.
func (r *casOp) checkInvariants() {
	isLocal, isForwarded, isSearching := r.request != nil, r.forwardedTo != "", r.search != nil
	invariants.Assert(!(isLocal && isForwarded) && !(isSearching && (isLocal || isForwarded)),
		"a request is in at most one place: the local leader, another node or a search")
	invariants.Assert(!isSearching || r.isInDoubt, "only an inquiry searches the notes")
	if isLocal && r.isInDoubt {
		invariants.Assert(r.request.IsFence || r.request.Removal != nil,
			"a write that may have been applied is not executed again")
	}
}

// assertAwaitsResponse checks a request that is about to get its response. An invocation has passed
// its registration on to an invokeOp.
func (r *casOp) assertAwaitsResponse(e *env.Env) {
	invariants.Assert(e.Ops[r.id] == r || r.op.Kind == wire.KindInvoke,
		"a request gets at most one response")
}

// assertMayVote checks a recovery that is about to make the acceptor vote.
func (o *acceptorRecoveryOp) assertMayVote() {
	a := &o.mode.acceptors
	invariants.Assert(a.ops[o.part] == o, "an acceptor has one recovery at a time")
	invariants.Assert(o.hasSources,
		"an acceptor votes only after enough owners have closed a round")
	invariants.Assert(a.fetching >= 0 && a.fetching < len(a.ops),
		"each stream belongs to a recovery that waits for it")
}
