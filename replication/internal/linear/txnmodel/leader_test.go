package txnmodel

import (
	"maps"
	"slices"
)

// leader is the partition leader in one round. Each of its activities is a task, which gives up
// control wherever the real leader waits for a message.
type leader struct {
	w     *world
	round int
	count int // positions used in this round

	isRecovered bool // the commit record of earlier rounds has been learned
	isFenced    bool // a commit record has been chosen in this round
	isProposing bool // a commit record is outstanding

	isAccepting [numKeys + 1]bool // an Accept is outstanding

	// outstanding are the transactions in that record, and proposed is its version.
	outstanding []*request
	proposed    int32

	current [numKeys]*record // the committed state of each key; nil if it is not known
	locked  [numKeys]bool
	named   writes         // the writes of the chosen commit record
	applied [numKeys]int32 // the last version that was chosen in each key's own register
}

func (l *leader) nextAt() int32 {
	l.count++
	return int32(l.round<<roundShift | l.count)
}

// propose returns once a majority has accepted r. If the round has ended, it never returns.
func (l *leader) propose(t *task, key int, r record) {
	t.await(func() bool { return !l.isAccepting[key] || !l.w.obeys(oneAcceptPerKey) })
	r.at, l.isAccepting[key] = l.nextAt(), true
	defer func() { l.isAccepting[key] = false }()
	var accepted []int
	for len(accepted) < majority {
		t.yield()
		i := l.w.pickAcceptor()
		if l.w.loses != nil && l.w.loses(i, key) {
			continue
		}
		if a := &l.w.acceptors[i]; a.accept(l.round, key, r) && !slices.Contains(accepted, i) {
			accepted = append(accepted, i)
		}
	}
}

// quorum waits for a majority that has promised no later round. It serves as a Confirm.
func (l *leader) quorum(t *task) (a, b *acceptor) {
	for {
		t.yield()
		i, j := l.w.pickAcceptor(), l.w.pickAcceptor()
		a, b = &l.w.acceptors[i], &l.w.acceptors[j]
		if i != j && a.promised <= l.round && b.promised <= l.round {
			a.promised, b.promised = l.round, l.round
			return a, b
		}
	}
}

// learn returns the latest record of a majority, and whether that majority voted for it.
func (l *leader) learn(t *task, key int) (r record, isChosen bool) {
	a, b := l.quorum(t)
	x, y := a.records[key], b.records[key]
	return later(x, y), x.at == y.at && !x.isCopy && !y.isCopy
}

// takeOver proposes the commit record of earlier rounds anew, so that no other can be chosen any
// more. If no acceptor of the quorum has one, no leader has ever proposed a record with writes.
// before is the same node's state from a round that it has lost, or nil.
func (l *leader) takeOver(t *task, before *leader) {
	var r record
	if a, b := l.quorum(t); a.records[commitKey].at != 0 || b.records[commitKey].at != 0 {
		r, _ = l.learn(t, commitKey)
		if len(r.writes) > 0 && l.w.obeys(chooseRecovered) || len(r.writes) == 0 && l.w.obeys(fenceCleared) {
			l.propose(t, commitKey, r)
			l.isFenced = true
		}
	}
	if len(r.writes) > 0 && l.w.obeys(recoverRecord) {
		l.w.counts["records recovered"]++
		l.adopt(r.writes)
	}
	l.isRecovered = true
	switch {
	case before == nil || before.outstanding == nil:
	case r.version == before.proposed:
		for _, r := range before.outstanding {
			r.end = l.w.now
		}
	case r.version < before.proposed || !l.w.obeys(retryOnlyIfLost):
		l.w.counts["transactions retried"]++
		l.serve(t, before.outstanding)
	}
}

// commit proposes a commit record with the new writes and those that have not been applied yet.
// A record without writes is a tombstone.
func (l *leader) commit(t *task, added writes, requests []*request) {
	if len(added) > 0 && !l.isFenced && l.w.obeys(markFirst) {
		l.commit(t, nil, nil)
	}
	t.await(func() bool { return !l.isProposing })
	next := writes{}
	for key, r := range l.named {
		if l.applied[key] != r.version && l.w.obeys(carryUnapplied) {
			next[key] = r
		}
	}
	maps.Copy(next, added)
	if !l.w.obeys(namedUntilChosen) {
		l.named = maps.Clone(l.named)
		maps.DeleteFunc(l.named, func(key int, r record) bool { return l.applied[key] == r.version })
	}
	l.isProposing, l.outstanding, l.proposed = true, requests, l.nextAt()
	l.propose(t, commitKey, record{version: l.proposed, writes: next})
	l.isProposing, l.outstanding, l.isFenced = false, nil, true
	l.adopt(next)
}

// adopt makes the writes of a chosen commit record visible, and starts to apply them.
func (l *leader) adopt(chosen writes) {
	before := l.named
	l.named = chosen
	for key := range numKeys {
		if r, ok := chosen[key]; ok && r.version != before[key].version {
			l.current[key] = &r
			l.w.spawn(l, func(t *task) { l.apply(t, key, r) })
		}
	}
}

// apply writes a committed value to its key, and clears the commit record after the last one.
func (l *leader) apply(t *task, key int, r record) {
	t.await(func() bool { return !l.isAccepting[key] || !l.w.obeys(oneAcceptPerKey) })
	if l.named[key].version != r.version {
		return // a later record has replaced the write
	}
	if !l.w.obeys(applyBeforeClear) {
		l.w.spawn(l, func(t *task) { l.markApplied(t, key, r) })
	}
	l.propose(t, key, r)
	l.markApplied(t, key, r)
}

func (l *leader) markApplied(t *task, key int, r record) {
	if l.named[key].version != r.version {
		return
	}
	l.applied[key] = r.version
	t.yield()
	t.await(func() bool { return !l.isProposing })
	for key, r := range l.named {
		if l.applied[key] != r.version {
			return
		}
	}
	if len(l.named) > 0 {
		l.commit(t, nil, nil)
	}
}

// load returns the committed value of a key that the caller has locked, after its expiry.
func (l *leader) load(t *task, key int, isTransaction bool) value {
	if l.current[key] == nil {
		r, isChosen := l.learn(t, key)
		if !isChosen && l.w.obeys(writeBack) {
			l.propose(t, key, r)
		}
		l.current[key] = &r
	}
	if v := l.current[key].value; !v.mayExpire() || l.w.rng.IntN(3) > 0 {
		return v
	}
	if l.w.counts["values expired"]++; !isTransaction || l.w.obeys(chooseExpiry) {
		l.writeKey(t, key, record{version: l.nextAt()})
	}
	return absent
}

// writeKey is a plain write.
func (l *leader) writeKey(t *task, key int, r record) {
	t.await(func() bool {
		named, isNamed := l.named[key]
		return !isNamed || l.applied[key] == named.version && !l.w.obeys(waitWhileNamed)
	})
	l.propose(t, key, r)
	l.current[key] = &r
}

// readCommitted serves a request without writes from the committed state of its keys, even if they
// are locked. It returns false if it cannot.
func (l *leader) readCommitted(t *task, keys []int, requests []*request) bool {
	r := requests[0]
	isUnknown := func(key int) bool { return l.current[key] == nil || l.current[key].value.mayExpire() }
	isRead := r.writes == state{unchanged, unchanged, unchanged}
	if len(requests) > 1 || !isRead || slices.ContainsFunc(keys, isUnknown) {
		return false
	}
	for _, key := range keys {
		r.saw[key] = l.current[key].value
	}
	r.isEvaluated = true
	l.write(t, keys, nil, nil)
	r.end = l.w.now
	return true
}

// serve executes requests in order, and commits their writes together.
func (l *leader) serve(t *task, requests []*request) {
	var keys []int
	for key := range numKeys {
		if slices.ContainsFunc(requests, func(r *request) bool { return r.uses[key] }) {
			keys = append(keys, key)
		}
	}
	if l.readCommitted(t, keys, requests) {
		return
	}
	isLocked := func(key int) bool { return l.locked[key] }
	t.await(func() bool {
		return (l.isRecovered || !l.w.obeys(recoverBeforeServing)) && !slices.ContainsFunc(keys, isLocked)
	})
	for _, key := range keys {
		l.locked[key] = true
	}
	var values state
	changes := writes{}
	for _, key := range keys {
		values[key] = l.load(t, key, len(keys) > 1)
	}
	for _, r := range requests {
		r.saw, r.isEvaluated = values, true
		for key, v := range r.writes {
			if v != unchanged {
				values[key], changes[key] = v, record{value: v, version: l.nextAt()}
			}
		}
	}
	for _, key := range keys {
		if _, isWritten := changes[key]; !isWritten && !l.w.obeys(lockReads) {
			l.locked[key] = false
		}
	}
	held := slices.DeleteFunc(slices.Clone(keys), func(key int) bool { return !l.locked[key] })
	l.write(t, keys, changes, requests)
	for _, key := range held {
		l.locked[key] = false
	}
	for _, r := range requests {
		r.end = l.w.now
	}
}

// write makes the changes durable, or confirms the round if there are none. keys are all keys on
// which the changes depend.
func (l *leader) write(t *task, keys []int, changes writes, requests []*request) {
	if len(changes) == 0 {
		if len(keys) == 1 || l.w.obeys(confirmReads) {
			l.quorum(t)
		}
		return
	}
	if len(keys) > 1 && l.w.obeys(useRecord) && (len(changes) > 1 || l.w.obeys(recordForOneWrite)) {
		l.commit(t, changes, requests)
		return
	}
	for _, key := range keys {
		if r, ok := changes[key]; ok {
			l.writeKey(t, key, r)
		}
	}
}
