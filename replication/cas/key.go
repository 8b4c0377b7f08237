package cas

import (
	"bytes"
	"slices"

	"kvd/replication/ring"
	"kvd/replication/wire"
)

// activeKey is one key of a partition, as its holder sees it.
type activeKey struct {
	state      keyState
	id         uint64              // of the question that is out
	gen        uint64              // learning: that of the answers that count
	responded  []ring.NodeID       // who has answered it
	failed     []ring.NodeID       // who cannot
	justSent   bool                // it was not repeated yet
	votes      []ring.NodeID       // learning: who has voted for the record found
	rec        Record              // learning: the latest that was found; else what was chosen last
	next       Record              // accepting
	queue      []*Request          // wait
	inFlight   []*Request          // are done when next is chosen
	unresolved *unresolvedProposal // what an earlier round has left

	resent bool // a record was sent twice, so whoever refused it may yet accept it
}

type keyState uint8

const (
	unknown   keyState = iota
	learning           // owners are asked what they have
	known              // rec is what the key has
	accepting          // next is on its way
)

// unresolvedProposal is a record that was proposed in a round that has ended. It may yet be chosen.
type unresolvedProposal struct {
	requests       []*Request
	base, proposed At // versions before it and of it
	gen            uint64
}

// endRound forgets what was known in a round.
func (k *activeKey) endRound(l *Lead) {
	isSent := slices.ContainsFunc(k.inFlight, func(r *Request) bool { return r.IsSent })
	if k.state == accepting && isSent {
		k.unresolved = &unresolvedProposal{k.inFlight, k.rec.Version, k.next.Version, l.gen}
	} else {
		k.queue = append(k.inFlight, k.queue...)
	}
	k.inFlight = nil
	if k.state != known || !l.off.staleKnown {
		k.state = unknown
	}
}

// advance goes on with a key for which something waits.
func (l *Lead) advance(name string, k *activeKey, now int64) {
	if !l.IsLeading || len(k.queue) == 0 && k.unresolved == nil {
		return
	}
	if l.count >= maxRecordsPerRound {
		l.End() // the next round begins to count anew
		return
	}
	switch k.state {
	case unknown:
		l.lastID++
		k.state, k.id, k.gen, k.rec = learning, l.lastID, l.gen, Record{}
		k.responded, k.votes, k.failed, k.justSent = nil, nil, nil, true
		for _, r := range k.queue {
			r.precedesLearn = true
		}
		if k.unresolved != nil {
			for _, r := range k.unresolved.requests {
				r.precedesLearn = true
			}
		}
		k.sendRequest(l, name)
	case known:
		k.decide(l, name, true, now)
	}
}

// sendRequest asks the owners that have not answered.
func (k *activeKey) sendRequest(l *Lead, name string) {
	m := Message{ID: k.id, Key: []byte(name)}
	switch k.state {
	case learning:
		m.Kind = Learn
	case accepting:
		m.Kind, m.Record = Accept, k.next
	default:
		return
	}
	l.send(Send{Message: m, But: k.responded})
}

// handleResponse takes in the answer of an owner to the question that is out.
func (k *activeKey) handleResponse(l *Lead, from ring.NodeID, m *Message, now int64) {
	name := string(m.Key)
	switch {
	case m.Verdict == Forgotten && k.state == accepting:
		l.gen = max(l.gen, m.Gen)
		l.send(Send{Message: Message{Kind: Accept, ID: k.id, Key: m.Key, Record: k.next}, To: from})
	case m.Verdict == Failed:
		k.failed = appendUnique(k.failed, from)
		if k.quorumImpossible(l) && len(k.responded)+len(k.failed) >= len(l.Owners()) { // else Again does it
			k.fail(l, name)
		}
	case m.Verdict != Done:
	case m.Kind == Learned && k.state == learning:
		k.handleLearned(l, from, m)
		if l.Enough(k.responded) {
			k.decide(l, name, l.Enough(k.votes), now)
		}
	case m.Kind == Accepted && k.state == accepting:
		if k.responded = appendUnique(k.responded, from); l.Enough(k.responded) {
			k.rec, k.state = k.next, known
			l.Done = append(l.Done, k.inFlight...)
			k.inFlight = nil
			l.advance(name, k, now)
			l.releaseIfIdle(name, k)
		}
	}
}

// handleLearned takes in what an owner has. Answers of before and after a deletion was forgotten do not
// go together.
func (k *activeKey) handleLearned(l *Lead, from ring.NodeID, m *Message) {
	switch {
	case m.Gen < k.gen && !l.off.gensMix:
		return // it is asked again
	case m.Gen > k.gen && !l.off.gensMix:
		k.gen, k.responded, k.votes, k.rec = m.Gen, nil, nil, Record{}
		l.gen = max(l.gen, m.Gen)
	}
	k.responded = appendUnique(k.responded, from)
	if m.Record.At > k.rec.At {
		k.rec, k.votes = m.Record, nil
		k.rec.Value = bytes.Clone(m.Record.Value)
	}
	if m.Record.At == k.rec.At && m.IsVote {
		k.votes = appendUnique(k.votes, from)
	}
}

// decide makes the next record of what the key has, for all that wait. A record that most owners
// have not voted for was left half done by an earlier holder: it is proposed anew before anybody is
// told of it.
func (k *activeKey) decide(l *Lead, name string, isChosen bool, now int64) {
	k.state = known
	if t := k.unresolved; t != nil {
		if k.rec.Version == t.proposed && !isChosen {
			k.propose(l, name, k.rec, nil)
			return
		}
		isChosen = k.resolve(l) && isChosen
	}
	next := k.rec
	if next.hasExpired(now) {
		if err := l.clockFault(); err != nil { // by other clocks it may be there
			k.reject(l, name, err)
			return
		}
		next = Record{At: l.nextAt(), Version: l.nextAt(), Deleted: true}
		l.count++
	}
	queue := slices.DeleteFunc(k.queue, func(r *Request) bool { return r.IsGone })
	k.queue = nil
	for _, r := range queue {
		r.Generation = l.gen
		made := r.apply(next, l.nextAt(), l.Round)
		if made.At != next.At {
			l.count++
			r.IsSent = true
		}
		next = made
	}
	if next.At != k.rec.At || !isChosen && !l.off.noWriteBack {
		k.propose(l, name, next, queue)
		return
	}
	for _, r := range queue {
		if r.precedesLearn || l.off.readAlone || l.off.refuseAlone && r.Err != nil {
			l.Done = append(l.Done, r)
		} else {
			l.confirm(name, r)
		}
	}
	l.releaseIfIdle(name, k)
}

// propose has the owners accept a record, after which some requests are done.
func (k *activeKey) propose(l *Lead, name string, next Record, requests []*Request) {
	if next.At == k.rec.At { // the same version, under a place in this round
		next.At = l.nextAt()
		l.count++
		if k.rec.At == 0 { // a record of nothing is a deletion
			next.Version, next.Deleted = next.At, true
		}
	}
	l.lastID++
	k.state, k.id, k.next, k.inFlight, k.responded = accepting, l.lastID, next, requests, nil
	k.failed, k.justSent, k.resent = nil, true, false
	k.sendRequest(l, name)
}

// resolve finds out what has become of a record of an earlier round. If the key has it, its
// requests are done. If the key has what was there before, they wait again, and isOver is false:
// the record cannot be chosen any more once a later one is. Else nobody can tell.
func (k *activeKey) resolve(l *Lead) (resolved bool) {
	t := k.unresolved
	k.unresolved = nil
	switch isSame := l.gen == t.gen || l.off.tryForgotten; {
	case k.rec.Version == t.base && isSame, l.off.tryAgain && k.rec.Version != t.proposed:
		for _, r := range t.requests {
			r.sentEarlier = r.IsSent
		}
		k.queue = append(t.requests, k.queue...)
		return false
	case k.rec.Version == t.proposed:
		l.Done = append(l.Done, t.requests...)
		return true
	}
	k.unresolved = t
	k.failInDoubt(l)
	return true
}

// failInDoubt tells those whose changes are in a record of an earlier round that nobody knows about it.
func (k *activeKey) failInDoubt(l *Lead) {
	for _, r := range k.unresolved.requests {
		if !r.IsSent {
			k.queue = append(k.queue, r)
			continue
		}
		r.Err = &wire.InDoubtError{Need: 1}
		l.Done = append(l.Done, r)
	}
	k.unresolved = nil
}

// quorumImpossible reports whether too few owners can do what they are asked.
func (k *activeKey) quorumImpossible(l *Lead) bool {
	return len(k.failed) > 0 && !l.Enough(without(l.Owners(), k.failed))
}

// fail ends what was asked when too few owners can do it.
func (k *activeKey) fail(l *Lead, name string) {
	owners, why := l.Owners(), l.Failure
	if l.Failure = nil; why == nil {
		why = &wire.UnavailableError{Need: len(owners)/2 + 1, Got: len(owners) - len(k.failed)}
	}
	if k.state == accepting && len(k.failed) == len(owners) && !k.resent { // nobody has it
		for _, r := range k.inFlight {
			r.IsSent = r.sentEarlier
		}
	}
	if k.unresolved != nil {
		k.failInDoubt(l)
	}
	k.queue, k.inFlight = append(k.inFlight, k.queue...), nil
	k.reject(l, name, why)
}

// reject answers all that wait for a key, and forgets what it has.
func (k *activeKey) reject(l *Lead, name string, why error) {
	for _, r := range k.queue {
		if r.Err = why; r.IsSent {
			r.Err = &wire.InDoubtError{Need: 1}
		}
		l.Done = append(l.Done, r)
	}
	k.queue, k.state = nil, unknown
	l.releaseIfIdle(name, k)
}
