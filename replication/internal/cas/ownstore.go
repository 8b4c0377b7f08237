package cas

import (
	"maps"
	"math/bits"
	"slices"

	"kvd/replication/internal/linear/floor"
	"kvd/replication/ring"
)

// ownStore decides when a leader may learn a record from its own acceptor alone, which saves asking
// the others. A Learn is the request for a key's record, which normally goes to all acceptors. The
// shortcut is safe if a Learn of a quorum would find the same record. Three things could make the
// results differ:
//
// Records of earlier rounds: once an acceptor has promised the round, it casts no further vote in
// an earlier one. The leader asks the acceptors for their Merkle roots with a Compare. If a quorum
// has reported the same root as the local acceptor since it promised, a Learn would have found the
// local record on all of them. The store is then called complete. The local record is known to be
// chosen, unless one of these acceptors may have received it through repair.
//
// Records of this round: the leader has proposed them all. It remembers each key whose last
// proposal has failed, or was chosen without the local acceptor, and asks a quorum for that key.
//
// Purges: a purge removes only tombstones that every owner has, so it changes no value. But the
// purge generation is part of the revision that clients see for a key without a record (see
// Record.Revision). A quorum must therefore know a generation before a client does.
//
// The state of an ownStore is valid for one round. A restart, a lost disk or a change of the owners
// ends the round.
type ownStore struct {
	proof  storeProof
	copied uint64 // last round of which an acceptor in any proof may hold records from repair
	gen    uint64 // highest purge generation that a quorum has reported
	learns uint64 // Learns that were sent to all acceptors

	// outdated has the keys whose local record may not be the current one. The value is the ID of
	// the chosen Accept that the local acceptor has yet to acknowledge, or 0 if none was chosen.
	outdated      map[string]uint64
	outdatedBytes int
	needsNewRound bool // see activeKey.fetch
	isAbandoned   bool // too many proposals have failed; the store is not read again in this round
}

// storeProof collects the evidence that the store is complete.
type storeProof struct {
	after      uint64                    // only Compares with a higher ID count
	roots      map[ring.NodeID]storeRoot // the latest report of each acceptor, until isComplete
	equal      []ring.NodeID             // acceptors that have had the same root as the local one
	isComplete bool                      // equal is a quorum
}

type storeRoot struct{ hash, copied uint64 }

const (
	// maxCompareInterval is the largest number of Learns between two attempts to prove that the
	// store is complete. Roots differ while writes are in flight, and until repair has run.
	maxCompareInterval = 64

	maxOutdatedBytes      = 8 << 10
	outdatedEntryOverhead = 48
)

// isCurrent reports whether the local acceptor has the latest record of a key. The result is valid
// only if no proposal for that key is outstanding.
func (s *ownStore) isCurrent(name string) bool {
	_, isOutdated := s.outdated[name]
	return s.proof.isComplete && !s.isAbandoned && !isOutdated
}

// hasFailed reports whether the last proposal for a key has failed. A minority may have stored it.
func (s *ownStore) hasFailed(name string) bool {
	id, isOutdated := s.outdated[name]
	return isOutdated && id == 0
}

// hasFailedIn reports whether the last proposal may have failed for any key of a scope.
func (s *ownStore) hasFailedIn(scope *floor.Scope) bool {
	for name := range s.outdated {
		if s.hasFailed(name) && scope.Contains([]byte(name)) {
			return true
		}
	}
	return s.isAbandoned
}

// isChosen reports whether the local acceptor's response to a Learn has a chosen record. A record
// is a vote if the acceptor has accepted it from a leader, and has not copied it by repair. Only a
// quorum of votes proves that a record was chosen.
//
// Record.At is the position at which the record was proposed, or 0 if the key has no record. Up to
// the round s.copied, another acceptor of the proof may hold only a copy, so equal roots do not
// prove that a quorum has voted for the record.
func (s *ownStore) isChosen(m *Message) bool {
	return m.IsVote && (m.Record.At == 0 || m.Record.At.Round() > s.copied)
}

// isCompareDue reports whether the current Learn should be accompanied by a Compare. It implements
// an exponential backoff that is counted in Learns, so that it needs no clock and an idle partition
// sends nothing.
func (s *ownStore) isCompareDue() bool {
	if s.proof.isComplete || s.isAbandoned {
		return false
	}
	isPowerOfTwo := bits.OnesCount64(s.learns) == 1
	return isPowerOfTwo || s.learns%maxCompareInterval == 0
}

// noteRoot processes the response to a Compare. The responses to different Compares may be
// combined, because the votes of earlier rounds no longer change.
func (s *ownStore) noteRoot(l *Leader, from ring.NodeID, m *Message) {
	p := &s.proof
	if p.isComplete || m.ID <= p.after {
		return
	}

	if p.roots == nil {
		p.roots = make(map[ring.NodeID]storeRoot)
	}

	p.roots[from] = storeRoot{m.Root, m.Copied}
	own, hasOwn := p.roots[l.Self]
	if !hasOwn {
		return
	}

	for id, root := range p.roots {
		if root.hash == own.hash {
			p.equal = appendUnique(p.equal, id)
			s.copied = max(s.copied, root.copied)
		}
	}

	if l.IsQuorum(p.equal) {
		*p = storeProof{isComplete: true}
	}
}

// noteChosen records that the outstanding proposal of k has been chosen.
func (s *ownStore) noteChosen(l *Leader, k *activeKey) {
	if slices.Contains(k.responded, l.Self) {
		s.markCurrent(k.name)
		return
	}
	s.markOutdated(l, k.name, k.id)
}

// noteStored processes an acknowledgment of the local acceptor, which may follow those of a quorum.
func (s *ownStore) noteStored(m *Message) {
	if id := s.outdated[string(m.Key)]; id != 0 && id == m.ID {
		s.markCurrent(string(m.Key))
	}
}

func (s *ownStore) markCurrent(name string) {
	if _, isOutdated := s.outdated[name]; isOutdated {
		delete(s.outdated, name)
		s.outdatedBytes -= len(name) + outdatedEntryOverhead
	}
}

// markOutdated adds a key to s.outdated. id is that of the chosen Accept, or 0 if the proposal has
// failed. If the map grows too large, the leader stops reading its own store: until the next proof
// if dropping the chosen proposals frees enough memory, and otherwise for the rest of the round.
func (s *ownStore) markOutdated(l *Leader, name string, id uint64) {
	if s.isAbandoned {
		return
	}

	if s.outdated == nil {
		s.outdated = make(map[string]uint64)
	}
	if _, isOutdated := s.outdated[name]; !isOutdated {
		s.outdatedBytes += len(name) + outdatedEntryOverhead
	}

	s.outdated[name] = id
	if s.outdatedBytes > maxOutdatedBytes {
		s.forgetChosen(l)
	}
	if s.outdatedBytes > maxOutdatedBytes {
		s.isAbandoned = true
		s.outdated = nil
	}
}

// forgetChosen removes the chosen proposals from outdated, at the price of a new proof. They are on
// a quorum, so later roots can be equal only if the local acceptor has them too.
func (s *ownStore) forgetChosen(l *Leader) {
	for name, id := range s.outdated {
		if id != 0 {
			s.markCurrent(name)
		}
	}
	s.proof = storeProof{after: l.lastID}
}

// fetch begins to learn the record of k, from the local acceptor if that suffices.
//
// A proposal that has failed may be on a minority that the Learn misses, and may still reach a
// majority in this round, by repair or by a delayed message. A read without the leader would then
// return it (package settled), and the leader would replace it with a record that is based on its
// predecessor. The promises of a new round rule that out.
func (k *activeKey) fetch(l *Leader) {
	switch {
	case l.store.hasFailed(k.name) || l.store.isAbandoned:
		l.store.needsNewRound = true
	case l.MayReadOwnStore == nil:
		k.learn(l)
	case l.store.isCurrent(k.name) && l.MayReadOwnStore():
		k.beginLearn(l)
		k.isLocal = true
		learn := Message{Kind: Learn, ID: k.id, Key: []byte(k.name)}
		l.send(Send{Message: learn, To: l.Self, NeedsHedge: true})
	default:
		l.store.learns++
		if l.store.isCompareDue() {
			l.lastID++
			l.send(Send{Message: Message{Kind: Compare, ID: l.lastID}})
		}
		k.learn(l)
	}
}

func (k *activeKey) isLearningLocally() bool { return k.state == learning && k.isLocal }

// handleLocalResponse processes the response to a Learn that only the local acceptor has received.
func (k *activeKey) handleLocalResponse(l *Leader, m *Message, now int64) {
	// If the local acceptor knows of a purge that no quorum has reported, a Learn of all acceptors
	// must spread the new generation first.
	if m.Gen > l.store.gen {
		l.gen = max(l.gen, m.Gen)
		k.learn(l)
		return
	}

	// If the response does not suffice, it counts as the first one of an ordinary Learn.
	if m.Verdict != Done || !l.store.isChosen(m) {
		k.learnFromOthers(l)
		k.handleResponse(l, l.Self, m, now)
		return
	}

	k.handleLearned(l, l.Self, m)
	// A request that changes nothing, such as a read, is valid only if a quorum confirms that no
	// later round has begun. A Learn of all acceptors does that for the requests that preceded it,
	// but a local one does not, so they need a Confirm; see confirm.go.
	for _, r := range k.queue {
		r.precedesLearn = false
	}
	const isChosen = true
	k.evaluateQueue(l, isChosen, now)
}

// learnFromOthers extends a local Learn to all acceptors.
func (k *activeKey) learnFromOthers(l *Leader) {
	k.isLocal = false
	learn := Message{Kind: Learn, ID: k.id, Key: []byte(k.name)}
	l.send(Send{Message: learn, Except: []ring.NodeID{l.Self}})
}

// Hedge is called when a response is late. Two messages may at first go to only some acceptors,
// and have [Send.NeedsHedge] set: a local Learn, and the Confirm with which the leader checks that
// its round is still current (confirm.go). Hedge sends the outstanding ones to the remaining
// acceptors, if their ID is at most upTo. It returns the highest ID of any later such message, or
// 0.
func (l *Leader) Hedge(upTo uint64) (later uint64) {
	for _, name := range slices.Sorted(maps.Keys(l.keys)) {
		k := l.keys[name]
		if !k.isLearningLocally() {
			continue
		}
		if k.id <= upTo {
			k.learnFromOthers(l)
		} else {
			later = max(later, k.id)
		}
	}

	c := &l.confirms
	if c.id == 0 || c.isHedged {
		return later
	}
	if c.id <= upTo {
		c.isHedged = true
		l.resendConfirm()
	} else {
		later = max(later, c.id)
	}
	return later
}
