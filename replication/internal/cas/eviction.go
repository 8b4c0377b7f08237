package cas

import (
	"cmp"
	"maps"
	"slices"

	"kvd/replication/internal/linear/floor"
	"kvd/replication/ring"
)

// eviction is the part of a cache eviction that works on single keys; remover.go has the rest. A
// floor is a position (see At) at or below which all records of the cache count as deleted, so
// raising it evicts many keys with one write; see package floor. An eviction first surveys the
// leader's own store, which means that the caller lists the records page by page (see
// Leader.Survey). The survey divides the values into victims, which are to be evicted, and
// survivors. The eviction then proceeds in one of two ways:
//
//   - With a floor, it proposes each survivor again, which moves it above the floor that the
//     remover raises afterwards. A survivor that the survey missed would be lost, so this requires
//     a store that is known to be complete. The leader proves that with a Compare message, which
//     shows that a quorum has the same Merkle root as its own store; see ownStore.
//   - Without a floor, it proposes a tombstone for each victim.
//
// Either proposal for one key is called a step; see evictionStep. The method step is unrelated to
// that: it advances the eviction as a whole.
type eviction struct {
	request   *floor.Removal
	usesFloor bool
	isDone    bool
	err       error

	compareID       uint64 // ID of the outstanding Compare, or 0
	compareAttempts int
	compared        []ring.NodeID // the acceptors that have responded to the outstanding Compare

	survey      *floor.Survey // of the current page
	isSurveying bool          // the result of that survey has not arrived
	values      []floor.Value // the keys that still need a step
	steps       []*Request    // the steps in progress
	stepBytes   int           // the size of their keys and values
}

// evictionStep is the work of an eviction on one key. It is queued like a write.
type evictionStep struct {
	floor.Value
	upTo       At // a record with a later position is left alone
	hasEvicted bool
}

const (
	// maxCompares limits the attempts to prove that the store is complete. One attempt is not
	// enough, because the Merkle roots also differ while a write is in flight.
	maxCompares = 4
	// These limit the steps in progress, each of which holds a value in memory.
	maxSteps, maxStepBytes = 32, 128 << 10
)

// step advances the eviction by one action, and reports whether it has made progress. It begins the
// eviction, collects or starts an evictionStep, or surveys the next page.
func (e *eviction) step(l *Leader, now int64) bool {
	if e.survey == nil {
		return e.begin(l)
	}
	if e.isSurveying {
		return false
	}
	if isCollected := e.collectStep(l); isCollected {
		return true
	}

	switch {
	case len(e.values) > 0 && len(e.steps) < maxSteps && e.stepBytes < maxStepBytes:
		e.startStep(l, now)
	case len(e.steps) > 0:
		return false
	case e.survey.Next != nil:
		s := e.survey
		e.startSurvey(l, &floor.Survey{Floor: s.Floor, UpTo: s.UpTo, From: s.Next})
	default:
		e.isDone = true
	}
	return true
}

// begin starts the first survey. For a floor, it first tries to prove that the store is complete,
// and falls back to tombstones if that fails. It returns false while it waits for a Compare.
func (e *eviction) begin(l *Leader) bool {
	if e.usesFloor && !l.store.proof.isComplete {
		if e.compareID != 0 {
			return false
		}
		if e.compareAttempts < maxCompares {
			l.lastID++
			e.compareID = l.lastID
			e.compared = nil
			e.compareAttempts++
			l.send(Send{Message: Message{Kind: Compare, ID: e.compareID}})
			return false
		}
		e.usesFloor = false
	}

	// The survey has three positions:
	//
	//   - Victims lie at or below s.UpTo: the requested position, but at most the leader's latest.
	//   - s.At is the floor itself. It must lie in this leader's Paxos round, so that it also
	//     covers any proposal that an earlier leader has left on a minority.
	//   - s.Removed is the last position at which the floor may remove a record. The values between
	//     s.UpTo and s.At are survivors, so it equals s.UpTo.
	s := &floor.Survey{Floor: e.request.Floor, UpTo: min(e.request.At, uint64(l.lastAt()))}
	s.At = max(s.UpTo, uint64(makeAt(l.Round, 0)))
	s.Removed = s.UpTo

	// The survey reads only the local store. That may lack the latest records of keys that have a
	// request or a transaction in progress, or that ownStore lists as outdated. These keys
	// therefore count as survivors.
	recent := slices.Concat(
		slices.Sorted(maps.Keys(l.keys)),
		slices.Sorted(maps.Keys(l.commits.locks)),
		slices.Sorted(maps.Keys(l.store.outdated)))
	for _, name := range recent {
		if key := []byte(name); s.Contains(key) {
			e.values = append(e.values, floor.Value{Key: key})
		}
	}

	e.startSurvey(l, s)
	return true
}

// noteCompared counts a response to a Compare. The attempt is over when the local acceptor and a
// quorum have responded, whether or not their roots are equal.
func (e *eviction) noteCompared(l *Leader, from ring.NodeID, id uint64) {
	if id != e.compareID {
		return
	}
	e.compared = appendUnique(e.compared, from)
	if l.IsQuorum(e.compared) && slices.Contains(e.compared, l.Self) {
		e.compareID = 0
	}
}

func (e *eviction) startSurvey(l *Leader, s *floor.Survey) {
	s.Current = l.removals.floors
	s.Idle = e.request.Idle
	e.survey = s
	e.isSurveying = true
	l.Survey(s)
}

// Surveyed continues the eviction for which [Leader.Survey] was called, unless that has ended.
func (l *Leader) Surveyed(s *floor.Survey, now int64) {
	e := &l.removals.eviction
	if s != e.survey {
		return
	}
	e.isSurveying = false
	e.err = s.Err

	// The survey of the first page counts the whole scope, which shows whether a floor pays off.
	if s.From == nil {
		e.usesFloor = e.usesFloor && s.FavorsFloor()
		if e.usesFloor {
			e.request.Evicted = s.Victims
		}
	}

	// A floor removes the victims, so with one (usesFloor) they need no step. Without a floor, the
	// survivors stay as they are, and need none.
	needsNoStep := func(v floor.Value) bool { return v.IsVictim == e.usesFloor }
	e.values = slices.DeleteFunc(append(e.values, s.Values...), needsNoStep)
	l.removals.advance(l, now)
}

// startStep queues the step for the next value.
func (e *eviction) startStep(l *Leader, now int64) {
	step := &evictionStep{Value: e.values[0], upTo: At(e.survey.At)}
	if step.IsVictim {
		step.upTo = At(e.survey.UpTo)
	}

	r := &Request{step: step}
	e.values = e.values[1:]
	e.steps = append(e.steps, r)
	e.stepBytes += step.Bytes
	l.enqueue(step.Key, r, now)
}

// collectStep takes a completed step out of Leader.Done, and reports whether there was one.
func (e *eviction) collectStep(l *Leader) bool {
	i := slices.IndexFunc(l.Done, func(r *Request) bool { return r.step != nil && !r.IsCanceled })
	if i < 0 {
		return false
	}

	done := l.Done[i]
	l.Done = slices.Delete(l.Done, i, i+1)
	e.steps = slices.DeleteFunc(e.steps, func(r *Request) bool { return r == done })
	e.stepBytes -= done.step.Bytes
	e.err = cmp.Or(e.err, done.Err)
	if done.step.hasEvicted {
		e.request.Evicted.Add(done.step.Bytes)
	}
	return true
}

func (e *eviction) cancel() {
	for _, r := range e.steps {
		r.IsCanceled = true
	}
}

// apply returns the record that replaces old, or old if the step has nothing to do. The key may
// have been written since the survey, so the step checks the record again.
func (s *evictionStep) apply(l *Leader, old Record) Record {
	isAffected := old.At != 0 && old.At <= s.upTo
	if s.IsVictim {
		// A value without an expiry time is exempt from eviction.
		if isAffected && old.Exists() && old.Expires != 0 {
			s.hasEvicted = true
			return l.reproposal(Record{}) // a tombstone
		}
		return old
	}

	// A survivor must move above the floor. A failed proposal may be on a minority, from where it
	// could bring a value back, so a new proposal must supersede it too.
	if isAffected || l.store.hasFailed(string(s.Key)) {
		return l.reproposal(old)
	}
	return old
}
