package cas

import (
	"cmp"
	"maps"
	"slices"

	"kvd/replication/internal/linear/floor"
	"kvd/replication/ring"
)

// eviction surveys the leader's own store. It then proposes either the survivors again, so that a
// floor can be raised, or a tombstone for each victim.
type eviction struct {
	request   *floor.Removal
	usesFloor bool
	isDone    bool
	err       error

	compareID       uint64 // ID of the outstanding Compare, or 0
	compareAttempts int
	compared        []ring.NodeID // the acceptors that have responded to it

	survey      *floor.Survey // of the current page
	isSurveying bool
	values      []floor.Value // that need a step
	steps       []*Request    // in progress
	stepBytes   int
}

// evictionStep is the work of an eviction on one key. It is queued like a write.
type evictionStep struct {
	floor.Value
	upTo       At // a record with a later position is left alone
	hasEvicted bool
}

const (
	// maxCompares limits the attempts to prove that the store is complete. Roots also differ while
	// a write is in flight.
	maxCompares = 4
	// These limit the steps in progress, each of which holds a value in memory.
	maxSteps, maxStepBytes = 32, 128 << 10
)

// step reports whether it has made progress.
func (e *eviction) step(l *Leader, now int64) bool {
	switch {
	case e.survey == nil:
		return e.begin(l)
	case e.isSurveying:
		return false
	case e.collectStep(l):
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

// begin starts the first survey, once the store is known to be complete or the proof has failed.
func (e *eviction) begin(l *Leader) bool {
	switch {
	case !e.usesFloor || l.store.proof.isComplete:
	case e.compareID != 0:
		return false
	case e.compareAttempts < maxCompares:
		l.lastID++
		e.compareID = l.lastID
		e.compared = nil
		e.compareAttempts++
		l.send(Send{Message: Message{Kind: Compare, ID: e.compareID}})
		return false
	default:
		e.usesFloor = false
	}

	s := &floor.Survey{Floor: e.request.Floor, UpTo: min(e.request.At, uint64(l.lastAt()))}
	s.At = max(s.UpTo, uint64(makeAt(l.Round, 0)))
	s.Removed = s.UpTo

	// The store may lack the latest records of these keys, so they count as survivors.
	for _, name := range slices.Concat(slices.Sorted(maps.Keys(l.keys)),
		slices.Sorted(maps.Keys(l.commits.locks)), slices.Sorted(maps.Keys(l.store.outdated))) {
		if key := []byte(name); s.Contains(key) {
			e.values = append(e.values, floor.Value{Key: key})
		}
	}
	e.startSurvey(l, s)
	return true
}

// noteCompared counts a response to a Compare.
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
	if s.From == nil {
		e.usesFloor = e.usesFloor && s.FavorsFloor()
		if e.usesFloor {
			e.request.Evicted = s.Victims
		}
	}
	e.values = slices.DeleteFunc(append(e.values, s.Values...),
		func(v floor.Value) bool { return v.IsVictim == e.usesFloor })
	l.removals.advance(l, now)
}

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
	i := slices.IndexFunc(l.Done, func(r *Request) bool { return r.step != nil && !r.IsGone })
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
		r.IsGone = true
	}
}

// apply returns the record that replaces old, or old if the step has nothing to do.
func (s *evictionStep) apply(l *Leader, old Record) Record {
	isAffected := old.At != 0 && old.At <= s.upTo
	switch {
	case s.IsVictim && isAffected && old.Exists() && old.Expires != 0:
		s.hasEvicted = true
		return l.reproposal(Record{})
	case s.IsVictim:
	case isAffected, l.store.hasFailed(string(s.Key)):
		return l.reproposal(old)
	}
	return old
}
