package cas

import (
	"bytes"
	"slices"

	"kvd/replication/ring"
	"kvd/replication/wire"
)

// activeKey is the leader's state for a key with pending work. At most one Learn or Accept is
// outstanding for a key, and client requests queue behind it.
type activeKey struct {
	name      string
	state     keyState
	id        uint64        // ID of the outstanding Learn or Accept
	gen       uint64        // learning: the purge generation of the counted responses
	responded []ring.NodeID // acceptors that have responded successfully
	failed    []ring.NodeID // acceptors that have responded with Failed
	cause     error         // the first known reason of those in failed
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
	// mayUseReserve is set if next adds no data, and usesReserve once the Accept says so.
	mayUseReserve, usesReserve bool
	// borrowsValue is set if rec.Value may be part of a request. Caching it would then retain more
	// memory than the cache accounts for.
	borrowsValue bool
	// isWantedByTxn is set while a transaction waits for the record; see committer.fetched.
	isWantedByTxn bool
	// isLocal is set if only the local acceptor has received the outstanding Learn.
	isLocal bool
}

type keyState uint8

const (
	unknown   keyState = iota // the current record must be learned first
	learning                  // a Learn is outstanding
	known                     // rec is the current record
	accepting                 // an Accept for next is outstanding
)

// endRound invalidates the state of the key, because another leader may now change it.
func (k *activeKey) endRound(l *Leader) {
	k.queue = append(l.failProposedWrites(k.inFlight), k.queue...)
	k.inFlight = nil
	k.isWantedByTxn = false
	k.state = unknown
}

// advanceKey calls start, or ends the round if it has too few positions left.
func (l *Leader) advanceKey(k *activeKey, now int64) {
	if l.sequence >= maxRecordsPerRound && k.hasWork() {
		l.End() // a new round restarts the sequence numbers
		return
	}
	l.startKey(k, now)
}

func (k *activeKey) hasWork() bool { return len(k.queue) > 0 || k.isWantedByTxn }

// startKey starts the next step for a key that has work, unless a message for the key is outstanding.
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
		k.evaluateQueue(l, true, now)
	}
}

// learn sends a Learn to all acceptors.
func (k *activeKey) learn(l *Leader) {
	k.beginLearn(l)
	k.sendRequest(l)
}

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
		if k.handleRejection(l, from, m) {
			k.failWithoutQuorum(l)
		}

	case m.Kind == Learned && k.state == learning:
		k.handleLearned(l, from, m)
		if l.IsQuorum(k.responded) {
			l.store.gen = max(l.store.gen, k.gen)
			k.evaluateQueue(l, l.IsQuorum(k.votes), now)
		}

	case m.Kind == Accepted && k.state == accepting:
		k.responded = appendUnique(k.responded, from)
		if l.IsQuorum(k.responded) {
			l.store.noteChosen(l, k)
			k.rec = k.next
			k.state = known
			k.borrowsValue = true
			l.reportChosen(k.name, &k.rec)
			l.Done = append(l.Done, k.inFlight...)
			if k.queue == nil {
				k.queue = emptied(k.inFlight)
			}
			k.inFlight = nil
			l.advanceKey(k, now)
			l.releaseIfIdle(k)
		}
	}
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
		l.gen = max(l.gen, m.Gen)
		accept := Message{Kind: Accept, ID: k.id, Key: []byte(k.name), Record: k.next,
			UsesReserve: k.usesReserve}
		l.send(Send{Message: accept, To: from})
	case m.Verdict == Failed:
		if len(k.failed) == 0 || k.cause == nil {
			k.cause = l.Failure
		}
		k.failed = appendUnique(k.failed, from)
		isLast := len(k.responded)+len(k.failed) >= len(l.Owners())
		return k.quorumImpossible(l) && isLast && !k.retryWithReserve(l)
	}
	return false
}

// handleLearned counts a response to a Learn. All counted responses must have the same purge
// generation. Otherwise a delayed response with a deleted value could outrank the empty response of
// an acceptor that has since purged the tombstone, and the value would be resurrected.
func (k *activeKey) handleLearned(l *Leader, from ring.NodeID, m *Message) {
	switch {
	case m.Gen < k.gen:
		k.repeatLearn(l, from) // which raises its generation
		return
	case m.Gen > k.gen:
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
		k.votes = k.votes[:0]
		k.rec.Value = bytes.Clone(m.Record.Value)
	}

	if m.Record.At == k.rec.At && m.IsVote {
		k.votes = appendUnique(k.votes, from)
	}
}

// evaluateQueue evaluates all queued requests in order, starting from k.rec, and proposes the result as
// one record. isChosen reports whether k.rec is known to be chosen. If it is not, an earlier leader
// may have left it on a minority, where a later read could miss it. It is therefore proposed again
// before any client sees it.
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

	queue := slices.DeleteFunc(k.queue, func(r *Request) bool {
		return r.IsGone || l.failIfOtherRound(r)
	})
	k.queue = nil

	needsFence := false
	for _, r := range queue {
		if r.IsFence {
			r.Fenced = l.stateOf(&k.rec)
			r.FencedCommit = l.commits.version
			r.MayBeRemoved = At(l.removals.floors.LastRemoved([]byte(k.name))) > r.Ticket
			needsFence = k.rec.At.Round() != l.Round
			continue
		}

		if r.step != nil {
			next = r.step.apply(l, next)
			continue
		}

		r.prepare(l, now)
		made := r.apply(next, l.nextAt(), l.Round)
		if made.At == next.At {
			continue
		}

		r.addsData = !made.Deleted && addsData(&next, made.Value, r.isConditional())
		if l.refuseIfFull(r) {
			continue
		}

		l.sequence++
		r.IsSent = true
		next = made
	}

	if next.At != k.rec.At || !isChosen || needsFence {
		if next.At == k.rec.At {
			next = l.reproposal(next)
		}
		k.notes = l.appendVersionNote(k.notes[:0], next.Version, l.stateOf(&k.rec), queue)
		k.propose(l, next, queue)
		return
	}

	for _, r := range queue {
		if r.precedesLearn {
			l.Done = append(l.Done, r)
		} else {
			l.completeAfterConfirm(k.name, r)
		}
	}

	k.queue = emptied(queue)
	if k.isWantedByTxn {
		l.commits.fetched(k, nil)
	}
	l.releaseIfIdle(k)
}

// reproposal gives a record a position in this round. It keeps its version.
func (l *Leader) reproposal(r Record) Record {
	isAbsent := r.At == 0
	r.At = l.nextAt()
	l.sequence++
	if isAbsent { // the absence of a record is proposed as a tombstone
		r.Version = r.At
		r.Deleted = true
	}
	return r
}

// propose sends an Accept for next. The requests are done once next is chosen.
func (k *activeKey) propose(l *Leader, next Record, requests []*Request) {
	l.lastID++
	k.state = accepting
	k.id = l.lastID
	k.next = next
	k.inFlight = requests
	k.responded = k.responded[:0]
	k.failed = nil
	k.justSent = true
	k.resent = false
	k.mayUseReserve = !next.Deleted && !anyAddsData(requests)
	k.usesReserve = false
	k.sendRequest(l)
}

// quorumImpossible reports whether so many acceptors have failed that the rest are not a quorum.
func (k *activeKey) quorumImpossible(l *Leader) bool {
	failed := func(id ring.NodeID) bool { return slices.Contains(k.failed, id) }
	return len(k.failed) > 0 && !l.IsQuorum(slices.DeleteFunc(slices.Clone(l.Owners()), failed))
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
		for _, r := range k.inFlight {
			r.IsSent = false
		}
	}
	k.queue = append(k.inFlight, k.queue...)
	k.inFlight = nil
	k.failQueue(l, why)
}

// failQueue fails all queued requests with why, or with an unknown outcome if their writes have been
// proposed, and invalidates the state of the key.
func (k *activeKey) failQueue(l *Leader, why error) {
	if k.state == accepting {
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
