package cas

import (
	"bytes"
	"slices"

	"kvd/replication/internal/invariants"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// activeKey is the leader's state for a key with pending work. It runs CASPaxos for that key: it
// learns the current record, evaluates the queued requests against it, and proposes the result.
//
//	unknown ── Learn ──▶ learning ── quorum ──▶ known ── Accept ──▶ accepting
//	                                              ▲                     │
//	                                              └─────── quorum ──────┘
//
// A key whose record is cached starts as known. It returns to unknown when the round ends, or when
// a Learn or an Accept can find no quorum.
//
// At most one Learn or Accept is outstanding for a key, and client requests queue behind it. The
// whole queue is then evaluated in order, and only the last resulting record is proposed. Many
// writes of a contended key thus share one round trip.
//
// An acceptor has voted for a record if it got the record from an Accept, and not from a repair.
// The purge generation is a number that rises whenever tombstones are purged; see handleLearned.
//
// The leader also keeps two things that this file uses. Leader.commits executes transactions
// through the commit record (see the package comment). Leader.store tracks for which keys the local
// acceptor alone can serve a Learn (see ownstore.go).
type activeKey struct {
	name      string
	state     keyState
	id        uint64        // ID of the outstanding Learn or Accept
	gen       uint64        // learning: the purge generation of the counted responses
	responded []ring.NodeID // acceptors that have responded successfully
	failed    []ring.NodeID // acceptors that have responded with Failed
	cause     error         // why the first of those has failed, if known; see Leader.Failure
	justSent  bool          // sent since the last Leader.Resend, so not yet due for a resend
	votes     []ring.NodeID // learning: acceptors that have voted for rec
	rec       Record        // learning: the latest record found; else the last chosen
	next      Record        // accepting: the proposed record
	queue     []*Request    // requests that have not been evaluated
	inFlight  []*Request    // requests that are done once next is chosen
	notes     []byte        // accepting: see Send.Notes

	// resent is set once the message has been sent again. An acceptor that failed to store one copy
	// of an Accept may still accept the other.
	resent bool
	// mayUseReserve is set if next adds no data, so that an acceptor with a full disk may store it
	// in its reserved space. usesReserve is set once the Accept asks for that; see diskfull.go.
	mayUseReserve, usesReserve bool
	// borrowsValue is set if rec.Value may be part of a request. Caching it without a copy would
	// then retain more memory than the cache accounts for.
	borrowsValue bool
	// isWantedByTxn is set while a transaction on several keys waits for the record; see
	// committer.fetched.
	isWantedByTxn bool
	// isLocal is set if only the local acceptor has received the outstanding Learn; see
	// ownstore.go.
	isLocal bool
}

type keyState uint8

const (
	unknown   keyState = iota // the current record must be learned first
	learning                  // a Learn is outstanding
	known                     // rec is the current record
	accepting                 // an Accept for next is outstanding
)

func (k *activeKey) hasWork() bool { return len(k.queue) > 0 || k.isWantedByTxn }

// isOutstanding reports whether a Learn or an Accept waits for its quorum.
func (k *activeKey) isOutstanding() bool { return k.state == learning || k.state == accepting }

// endRound invalidates the state of the key, because another leader may now change it.
func (k *activeKey) endRound(l *Leader) {
	unaffected := l.failProposedWrites(k.inFlight)
	k.queue = append(unaffected, k.queue...)
	k.inFlight = nil
	k.isWantedByTxn = false
	k.state = unknown
}

// advanceKey calls startKey, or ends the round if it has too few positions left. Every proposed
// record takes one position, a sequence number within the round; see [At].
func (l *Leader) advanceKey(k *activeKey, now int64) {
	if l.sequence >= maxRecordsPerRound && k.hasWork() {
		l.End() // a new round restarts the sequence numbers
		return
	}
	l.startKey(k, now)
}

// startKey starts the next step for a key that has work, unless a message for the key is
// outstanding. A new leader starts no key before it has recovered the commit record, which may hold
// a later state of the key than its register does.
func (l *Leader) startKey(k *activeKey, now int64) {
	if !l.IsLeading || l.commits.isRecovering || !k.hasWork() {
		return
	}

	switch k.state {
	case unknown:
		for _, r := range k.queue {
			r.precedesLearn = true
		}
		k.fetch(l)
	case known:
		const isChosen = true
		k.evaluateQueue(l, isChosen, now)
	}
}

// learn sends a Learn to all acceptors.
func (k *activeKey) learn(l *Leader) {
	k.beginLearn(l)
	k.sendRequest(l)
}

// beginLearn prepares k to count the responses to a new Learn, which the caller sends.
func (k *activeKey) beginLearn(l *Leader) {
	l.lastID++
	k.state = learning
	k.id = l.lastID
	k.gen = l.gen
	k.rec = Record{}
	k.responded = k.responded[:0]
	k.votes = k.votes[:0]
	k.failed = nil
	k.justSent = true
}

// sendRequest sends the outstanding Learn or Accept to the acceptors that have not responded.
func (k *activeKey) sendRequest(l *Leader) {
	m := Message{ID: k.id, Key: []byte(k.name)}
	switch k.state {
	case learning:
		m.Kind = Learn
		k.isLocal = false
	case accepting:
		m.Kind = Accept
		m.Record = k.next
		m.UsesReserve = k.usesReserve
	default:
		return
	}

	s := Send{Message: m, Except: k.responded}
	if k.state == accepting {
		s.Notes = k.notes
	}
	l.send(s)
}

// resendIfDue is the part of [Leader.Resend] for one key. It resends the outstanding Learn or
// Accept if that was sent before the previous call. It reports whether so many acceptors have
// failed that no quorum is possible.
func (k *activeKey) resendIfDue(l *Leader) (hasFailed bool) {
	if isRetried := k.retryWithReserve(l); isRetried {
		return false
	}

	switch {
	case k.quorumImpossible(l):
		return true
	case k.justSent:
		k.justSent = false
	default:
		k.resent = true
		k.sendRequest(l)
	}
	return false
}

// repeatLearn sends the outstanding Learn, if there is one, to one acceptor again.
func (k *activeKey) repeatLearn(l *Leader, to ring.NodeID) {
	if k.state == learning && (!k.isLocal || to == l.Self) {
		l.send(Send{Message: Message{Kind: Learn, ID: k.id, Key: []byte(k.name)}, To: to})
	}
}

// handleResponse processes an acceptor's response to the outstanding Learn or Accept.
func (k *activeKey) handleResponse(l *Leader, from ring.NodeID, m *Message, now int64) {
	switch {
	case k.isLearningLocally():
		k.handleLocalResponse(l, m, now)

	case m.Verdict != Done:
		if hasFailed := k.handleRejection(l, from, m); hasFailed {
			k.failWithoutQuorum(l)
		}

	case m.Kind == Learned && k.state == learning:
		k.handleLearned(l, from, m)
		if l.IsQuorum(k.responded) {
			l.store.gen = max(l.store.gen, k.gen) // a quorum now knows this purge generation
			isChosen := l.IsQuorum(k.votes)
			k.evaluateQueue(l, isChosen, now)
		}

	case m.Kind == Accepted && k.state == accepting:
		k.responded = appendUnique(k.responded, from)
		if l.IsQuorum(k.responded) {
			k.handleChosen(l, now)
		}
	}
}

// handleLearned counts a response to a Learn. It keeps the latest record in k.rec, and the
// acceptors that have voted for that record in k.votes.
//
// All counted responses must have the same purge generation. Otherwise a delayed response with a
// deleted value could outrank the empty response of an acceptor that has since purged the
// tombstone, and the value would be resurrected. An acceptor adopts the generation of a Learn, so
// the leader repeats the Learn to those that are behind.
func (k *activeKey) handleLearned(l *Leader, from ring.NodeID, m *Message) {
	switch {
	case m.Gen < k.gen:
		k.repeatLearn(l, from)
		return
	case m.Gen > k.gen:
		// The responses that were counted so far are behind, so counting starts over.
		l.gen = max(l.gen, m.Gen)
		for _, earlier := range k.responded {
			k.repeatLearn(l, earlier)
		}
		k.gen = m.Gen
		k.responded = nil
		k.votes = nil
		k.rec = Record{}
	}

	k.responded = appendUnique(k.responded, from)
	if m.Record.At > k.rec.At {
		k.rec = m.Record
		k.rec.Value = bytes.Clone(m.Record.Value)
		k.votes = k.votes[:0]
	}
	if m.Record.At == k.rec.At && m.IsVote {
		k.votes = appendUnique(k.votes, from)
	}
}

// evaluateQueue evaluates all queued requests in order, starting from k.rec, and proposes the
// result as one record. If there is nothing to propose, the requests need at most a Confirm.
//
// isChosen reports whether k.rec is known to be chosen. If it is not, an earlier leader may have
// left it on a minority, where a later read could miss it. It is therefore proposed again before
// any client sees it.
func (k *activeKey) evaluateQueue(l *Leader, isChosen bool, now int64) {
	k.state = known
	next := k.rec
	if next.hasExpired(now) {
		// Expiry is a deletion that the leader proposes. A leader that distrusts the time must not
		// propose it, because the value may still be live according to the other nodes.
		if err := l.clockFault(); err != nil {
			k.failQueue(l, err)
			return
		}
		next = Record{At: l.nextAt(), Version: l.nextAt(), Deleted: true}
		l.sequence++
	}

	requests := slices.DeleteFunc(k.queue, func(r *Request) bool {
		if r.IsCanceled {
			return true
		}
		return l.failIfOtherRound(r)
	})
	k.queue = nil

	needsFence := false
	for _, r := range requests {
		switch {
		case r.IsFence:
			// A fence must ensure that no proposal of an earlier round can still take effect; see
			// Request.IsFence. It therefore needs a record that was chosen in this round, which
			// outranks every proposal that an earlier round has left on a minority.
			k.setFenceResult(l, r)
			needsFence = k.rec.At.Round() != l.Round
		case r.step != nil:
			next = r.step.apply(l, next) // the request is part of an eviction; see eviction.go
		default:
			l.evaluateRequest(r, &next, now)
		}
	}

	isChanged := next.At != k.rec.At
	if isChanged || !isChosen || needsFence {
		if !isChanged {
			next = l.reproposal(next)
		}
		// The acceptors store these notes with the record. They tell a sender whose response was
		// lost whether its write was applied; see package attempt.
		k.notes = l.appendVersionNote(k.notes[:0], next.Version, l.stateOf(&k.rec), requests)
		k.propose(l, next, requests)
		return
	}
	k.completeUnchanged(l, requests)
}

// evaluateRequest evaluates a read or a write against rec, and sets the result of r. If r changes
// the key, evaluateRequest replaces rec with the new record, which the caller must propose.
func (l *Leader) evaluateRequest(r *Request, rec *Record, now int64) {
	r.prepare(l, now)
	written := r.apply(*rec, l.nextAt(), l.Round)
	if written.At == rec.At {
		return // a read, or a write that changes nothing
	}

	r.addsData = !written.Deleted && addsData(rec, written.Value, r.isConditional())
	if isRefused := l.refuseIfFull(r); isRefused {
		return
	}

	l.sequence++
	r.IsProposed = true
	*rec = written
}

// setFenceResult sets the result of a fence. Request, in change.go, describes fences and the
// fields.
func (k *activeKey) setFenceResult(l *Leader, r *Request) {
	r.Fenced = l.stateOf(&k.rec)
	r.FencedCommit = l.commits.version
	r.MayBeRemoved = At(l.removals.floors.LastRemoved([]byte(k.name))) > r.Ticket
}

// completeUnchanged completes requests that have left the chosen record k.rec as it is. Their
// results are valid only if the round was still current after they arrived. The responses to a
// Learn prove that for the requests that preceded it. The others need a Confirm.
func (k *activeKey) completeUnchanged(l *Leader, requests []*Request) {
	if invariants.Enabled {
		k.assertFenced(l, requests)
	}

	for _, r := range requests {
		if r.precedesLearn {
			l.Done = append(l.Done, r)
		} else {
			l.completeAfterConfirm(k.name, r)
		}
	}

	k.queue = emptied(requests)
	if k.isWantedByTxn {
		l.commits.fetched(k, nil)
	}
	l.releaseIfIdle(k)
}

// reproposal gives a record a position in this round, so that it can be proposed again. It keeps
// its version. The absence of a record is proposed as a new tombstone.
func (l *Leader) reproposal(r Record) Record {
	isAbsent := r.At == 0
	r.At = l.nextAt()
	l.sequence++
	if isAbsent {
		r.Version = r.At
		r.Deleted = true
	}
	return r
}

// propose sends an Accept for next. The requests are done once next is chosen.
func (k *activeKey) propose(l *Leader, next Record, requests []*Request) {
	if invariants.Enabled {
		l.assertProposable(&next, requests)
	}

	l.lastID++
	k.state = accepting
	k.id = l.lastID
	k.next = next
	k.inFlight = requests

	k.responded = k.responded[:0]
	k.failed = nil
	k.justSent = true
	k.resent = false

	// A full acceptor stores tombstones anyway, so only a value can need its reserve.
	k.mayUseReserve = !next.Deleted && !anyAddsData(requests)
	k.usesReserve = false
	k.sendRequest(l)
}

// handleChosen completes the requests of a proposal that a quorum has accepted, and continues with
// those that have queued behind it.
func (k *activeKey) handleChosen(l *Leader, now int64) {
	l.store.noteChosen(l, k)
	k.rec = k.next
	k.state = known
	k.borrowsValue = true
	l.reportChosen(k.name, &k.rec)

	l.Done = append(l.Done, k.inFlight...)
	if k.queue == nil {
		k.queue = emptied(k.inFlight) // reuse the memory
	}
	k.inFlight = nil

	l.advanceKey(k, now)
	l.releaseIfIdle(k)
}

func (l *Leader) reportChosen(key string, rec *Record) {
	if l.Chosen != nil {
		l.Chosen(key, rec)
	}
}

// handleRejection processes an unsuccessful response. It reports whether all acceptors have
// responded and no quorum is possible. If some have not responded yet, Leader.Resend notices
// instead.
func (k *activeKey) handleRejection(l *Leader, from ring.NodeID, m *Message) (hasFailed bool) {
	switch {
	case m.Verdict == Forgotten && k.state == accepting:
		// The Accept had an old purge generation, so the acceptor could not tell it from one that
		// was delayed past a purge. Send it again with the acceptor's generation.
		l.gen = max(l.gen, m.Gen)
		accept := Message{Kind: Accept, ID: k.id, Key: []byte(k.name), Record: k.next,
			UsesReserve: k.usesReserve}
		l.send(Send{Message: accept, To: from})

	case m.Verdict == Failed:
		// If this is the first failure, k.cause still belongs to an earlier message.
		if len(k.failed) == 0 || k.cause == nil {
			k.cause = l.Failure
		}
		k.failed = appendUnique(k.failed, from)

		isLastResponse := len(k.responded)+len(k.failed) >= len(l.Owners())
		if k.quorumImpossible(l) && isLastResponse {
			isRetried := k.retryWithReserve(l)
			return !isRetried
		}
	}
	return false
}

// quorumImpossible reports whether so many acceptors have failed that the rest are not a quorum.
func (k *activeKey) quorumImpossible(l *Leader) bool {
	if len(k.failed) == 0 {
		return false
	}
	hasFailed := func(id ring.NodeID) bool { return slices.Contains(k.failed, id) }
	remaining := slices.DeleteFunc(slices.Clone(l.Owners()), hasFailed)
	return !l.IsQuorum(remaining)
}

// failure returns the reason why a quorum is impossible.
func (k *activeKey) failure(l *Leader) error {
	if len(k.failed) > 0 && k.cause != nil {
		return k.cause
	}
	owners := l.Owners()
	return &wire.UnavailableError{Need: len(owners)/2 + 1, Got: len(owners) - len(k.failed)}
}

// isRefusedByAll reports whether every acceptor has rejected the only copy of the Accept. The
// record can then never be chosen.
func (k *activeKey) isRefusedByAll(l *Leader) bool {
	return len(k.failed) == len(l.Owners()) && !k.resent
}

// failWithoutQuorum fails all requests for the key when a quorum is impossible.
func (k *activeKey) failWithoutQuorum(l *Leader) {
	why := k.failure(l)
	if k.state == accepting && k.isRefusedByAll(l) {
		// No acceptor has the record, so the outcome is known: the writes have had no effect.
		for _, r := range k.inFlight {
			r.IsProposed = false
		}
		k.state = unknown
	}

	k.queue = append(k.inFlight, k.queue...)
	k.inFlight = nil
	k.failQueue(l, why)
}

// failQueue fails all queued requests with the given error, or with an unknown outcome if their
// writes have been proposed, and invalidates the state of the key.
func (k *activeKey) failQueue(l *Leader, why error) {
	if k.state == accepting {
		// The local acceptor may have stored the proposal although it was not chosen, so the next
		// Learn of this key must ask a quorum. The ID 0 marks a failed proposal.
		l.store.markOutdated(l, k.name, 0)
	}

	for _, r := range k.queue {
		l.fail(r, why)
	}
	if k.isWantedByTxn {
		l.commits.fetched(k, why)
	}

	k.queue = nil
	k.state = unknown
	l.releaseIfIdle(k)
}
