package cas

import (
	"slices"

	"kvd/replication/internal/invariants"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// This file states the invariants of acceptors and leaders. Each concerns the state of one node,
// because a peer or a disk may report anything. The tests of schedules check those that span nodes.

// assertFollows checks any change of an acceptor's state.
func (p *AcceptorState) assertFollows(before AcceptorState) {
	invariants.Assert(p.Promised >= before.Promised, "an acceptor's promise never decreases")
	invariants.Assert(p.Promised > before.Promised || p.Leader == before.Leader,
		"a round is promised to at most one proposer")
	invariants.Assert(p.Gen >= before.Gen, "the purge generation never decreases")
	invariants.Assert(p.Copied >= before.Copied, "a copy never becomes a vote")
	invariants.Assert(p.Whole || !before.Whole,
		"only the loss of its disk stops an acceptor voting")
}

// assertResponse checks the results of Respond.
func (p *AcceptorState) assertResponse(before AcceptorState, m *Message, stored At,
	resp *Message, next *Record, needsSync *bool,
) {
	p.assertFollows(before)
	invariants.Assert(next.At >= stored, "the position of a stored record never decreases")

	hasChanged := next.At != stored || p.Promised != before.Promised
	if resp.Verdict != Done {
		invariants.Assert(!hasChanged, "a rejected request changes nothing")
		return
	}

	invariants.Assert(*needsSync || !hasChanged, "a new promise or vote needs a sync")
	invariants.Assert(m.Round == p.Promised,
		"an acceptor grants requests only in its promised round")
	invariants.Assert(p.Whole || (m.Kind == Promise && p.Leader == Closed),
		"an acceptor that has not recovered only closes rounds")
	if next.At != stored {
		invariants.Assert(next.At.Round() <= p.Promised,
			"the accepted round is at most the promised one")
		invariants.Assert(stored != 0 || m.Gen >= p.Gen,
			"a proposal from before a purge does not recreate a key")
	}
}

// assertCopied checks the state of an acceptor that takes a record from repair.
func (p *AcceptorState) assertCopied(before AcceptorState, at At) {
	p.assertFollows(before)
	invariants.Assert(at.Round() <= p.Promised, "the round of a copy is at most the promised one")
	invariants.Assert(at.Round() >= before.Promised || at.Round() <= p.Copied,
		"a record that repair brings past a promise is no vote")
}

// assertSources checks the owners from which an acceptor recovers.
func assertSources(sources []ring.NodeID, self ring.NodeID, owners []ring.NodeID,
	isLost func(ring.NodeID) bool,
) {
	omitted, omitsLiveOwner := 0, false
	for _, id := range owners {
		if id == self || !slices.Contains(sources, id) {
			omitted++
			omitsLiveOwner = omitsLiveOwner || (id != self && !isLost(id))
		}
	}
	invariants.Assert(omitted <= len(owners)/2 || !omitsLiveOwner,
		"an acceptor recovers from a member of every majority, or from all remaining owners")
}

// maxCheckedKeys keeps a transaction on thousands of keys from taking quadratic time in tests.
// checkInvariants omits the single keys while there are more.
const maxCheckedKeys = 16

// checkInvariants checks the state of a leader between two calls.
func (l *Leader) checkInvariants() {
	c := &l.commits
	isServing := l.IsLeading && !c.isRecovering
	invariants.Assert(l.Round != 0 || !l.IsLeading, "a leader has a round")
	invariants.Assert(l.sequence < 1<<sequenceBits, "a round ends before its positions run out")
	invariants.Assert(isServing || len(l.cache)+len(c.locks) == 0,
		"records are cached or locked only in a round that serves requests")

	invariants.Assert((l.confirms.id != 0) == (len(l.confirms.sent)+len(l.confirms.next) > 0),
		"a Confirm is outstanding exactly while requests wait for one")
	invariants.Assert(len(c.batch) == 0 || c.record.state == accepting,
		"evaluated transactions wait only for an outstanding commit record")

	if m := &l.removals; m.phase != idle {
		invariants.Assert(isServing && len(m.queue) > 0, "a removal does not outlive its round")
		if m.phase == raising {
			invariants.Assert(len(l.keys)+len(c.locks) == 0,
				"no request runs while a floor is proposed")
			invariants.Assert(At(m.proposed.Of(m.queue[0].Removal.Scope)) >= makeAt(l.Round, 0),
				"a floor covers all proposals of earlier rounds")
		}
	}

	if len(l.keys) > 0 && len(l.keys) <= maxCheckedKeys {
		for _, k := range l.keys {
			k.checkInvariants(l, isServing)
		}
	}
	if n := len(c.locks) + len(c.chosenEntries); n > 0 && n <= maxCheckedKeys {
		c.checkLocks(l)
	}
}

func (k *activeKey) checkInvariants(l *Leader, isServing bool) {
	invariants.Assert(k.state == accepting || len(k.inFlight) == 0,
		"evaluated requests wait only for an outstanding proposal")
	if !isServing {
		invariants.Assert(k.state == unknown,
			"a record is known only in a round that serves requests")
		return
	}

	_, isCached := l.cache[k.name]
	invariants.Assert(!isCached, "an active key has no cached record")
	invariants.Assert(k.isOutstanding(), "an active key waits for a Learn or an Accept")
}

func (c *committer) checkLocks(l *Leader) {
	for _, k := range c.chosenEntries {
		invariants.Assert(k.hasEntry && c.locks[k.name] == k,
			"a key stays locked while the chosen commit record has an entry for it")
	}

	held, entries, unappliedBytes, fetches, applies := 0, 0, 0, 0, 0
	for _, k := range c.locks {
		k.checkInvariants(l)
		held += oneIf(k.isHeld)
		entries += oneIf(k.hasEntry)
		unappliedBytes += oneIf(k.hasEntry && !k.isApplied) * k.entryBytes()
		fetches += oneIf(k.fetchSlot.isOpen)
		applies += oneIf(k.applySlot.isOpen)
	}

	// A corrupt commit record may repeat a key, which the committer then counts twice.
	hasRepeatedKey := entries < len(c.chosenEntries)
	invariants.Assert(held == len(c.held) && entries <= len(c.chosenEntries),
		"the committer lists every key that is not free")
	invariants.Assert(unappliedBytes == c.unappliedBytes || hasRepeatedKey,
		"unappliedBytes is the size of the entries that are not applied")
	invariants.Assert(fetches == c.fetches.open && applies == c.applies.open,
		"each place in a window belongs to a lock")
}

func (k *keyLock) checkInvariants(l *Leader) {
	if k.isHeld || k.hasEntry {
		invariants.Assert(k.isKnown && l.keys[k.name] == nil,
			"only a commit record changes a key on which a commit record depends")
	}
	invariants.Assert(k.intent == nil || l.keys[k.name] == nil,
		"a key that an intent has locked is neither learned nor changed")
	invariants.Assert(k.isHeld || !k.isWritten, "a key that a transaction writes is held")
	if k.hasEntry && k.isApplied {
		invariants.Assert(k.apply.state == known && k.apply.next.Version == k.rec.Version,
			"an entry counts as applied only once it is chosen in the register of its key")
	}
}

func oneIf(b bool) int {
	if b {
		return 1
	}
	return 0
}

// assertNewRound checks that Begin has picked a round above the given one. Only a corrupt round can
// exhaust the numbers, which then wrap around.
func (l *Leader) assertNewRound(previous uint64) {
	invariants.Assert(l.Round > previous || l.Round == 0,
		"a new round is above the previous one and the local promise")
}

// assertEnded checks the state after End.
func (l *Leader) assertEnded() {
	invariants.Assert(len(l.cache) == 0, "the cache holds only records of the present round")
	invariants.Assert(!l.store.proof.isComplete && len(l.store.outdated) == 0,
		"the proof that the own store is complete holds for one round")
}

// assertStep checks a call of the Leader, before which Done had the length done. response is the
// response that the call has processed, or nil.
func (l *Leader) assertStep(done int, response *Message) {
	l.checkInvariants()

	var granted Kind
	if response != nil && response.Verdict == Done {
		granted = response.Kind
	}
	for _, r := range l.Done[min(done, len(l.Done)):] { // an eviction takes its steps out of Done
		_, isInDoubt := r.Err.(*wire.InDoubtError)
		switch {
		case r.IsProposed && r.Err != nil:
			invariants.Assert(isInDoubt, "a write that may still be chosen never fails definitely")
		case !r.hasResult():
			// A failure reveals nothing about the key.
		case r.IsProposed:
			invariants.Assert(granted == Accepted, "only a vote acknowledges a write")
		default:
			invariants.Assert(granted == Confirmed || granted == Accepted || r.precedesLearn,
				"a read completes only when acceptors have confirmed the round")
		}
	}
}

// assertAwaits checks that r waits for a Confirm with an ID above lastID.
func (c *confirmBatch) assertAwaits(r *Request, lastID uint64) {
	isNext := len(c.next) > 0 && c.next[len(c.next)-1] == r
	invariants.Assert(isNext || c.id > lastID,
		"a read relies only on a Confirm that is sent after it was evaluated")
}

// hasResult reports whether a completed request tells its client the state of a key.
func (r *Request) hasResult() bool {
	switch r.Err.(type) {
	case nil, *wire.ConditionError, *wire.CheckError:
		endsIntent := r.Txn != nil && (r.Txn.is(wire.Commit) || r.Txn.is(wire.Abort))
		return r.Removal == nil && !endsIntent
	}
	return false
}

// assertProposable checks a record that is about to be proposed for the given requests.
func (l *Leader) assertProposable(next *Record, requests []*Request) {
	invariants.Assert(l.IsLeading, "only a leader proposes")
	invariants.Assert(l.sequence > 0 && next.At == l.lastAt(),
		"each proposal takes the next position of its round")
	l.assertTickets(requests)
}

func (l *Leader) assertTickets(requests []*Request) {
	for _, r := range requests {
		if r.IsProposed && r.Ticket != 0 {
			invariants.Assert(r.Ticket.Round() == l.Round,
				"a write is proposed only in the round of its ticket")
		}
	}
}

// assertFenced checks the requests that k completes without a proposal.
func (k *activeKey) assertFenced(l *Leader, requests []*Request) {
	for _, r := range requests {
		invariants.Assert(!r.IsFence || k.rec.At.Round() == l.Round,
			"a fence completes only on a record that was chosen in its round")
	}
}

// assertRecord checks the commit record that has just been proposed.
func (c *committer) assertRecord(l *Leader) {
	invariants.Assert(c.isRecordChosen || c.record.next.Deleted,
		"the first commit record of a partition has neither writes nor floors")

	unapplied := 0
	for _, k := range c.locks {
		unapplied += oneIf(k.isWritten || (k.hasEntry && !k.isApplied))
	}
	invariants.Assert(len(c.proposedEntries) >= unapplied,
		"a commit record has an entry for every write that is not applied")

	l.assertTickets(c.batch)
	for _, r := range c.batch {
		for _, k := range r.Txn.locks {
			invariants.Assert(k.isHeld && c.locks[k.name] == k,
				"all keys of a transaction are held until its commit record is chosen")
		}
	}
}
