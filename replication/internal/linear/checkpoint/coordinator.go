package checkpoint

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"kvd/replication/ring"
)

// This file coordinates an attempt, whose steps the package comment lists. message.go defines the
// steps and the verdicts with which a member responds, and member.go executes the steps. A set is
// the checkpoints of all members from one attempt, and has a random ID.

// ErrTooLate means that the other members have taken their checkpoints without this one.
var ErrTooLate = errors.New("the other members have already taken their checkpoints for this " +
	"backup; start a new backup")

// pauseLeases has the longest permitted pause of the acceptors, for each successive attempt. It
// grows, because a disk that is too slow for the first one must not prevent backups forever.
var pauseLeases = []time.Duration{2 * time.Second, 2 * time.Second, 5 * time.Second,
	5 * time.Second, 20 * time.Second}

const (
	// stepTimeout is the time for a step that does not use the disk.
	stepTimeout = 3 * time.Second
	// flushTimeout is shorter than reservationLease, so that the reservations of the members that
	// have finished do not expire while they wait for the others.
	flushTimeout = 20 * time.Second
	// pollInterval is the mean interval at which a member checks on another member's attempt.
	pollInterval = 20 * time.Millisecond
	// firstRetryPause follows an interrupted attempt, and doubles with each further one. The pauses
	// must outlast the time in which a new topology reaches all members.
	firstRetryPause = 250 * time.Millisecond
)

// stepError is a member's response to a step. It is an error unless its verdict is done.
type stepError struct {
	member ring.NodeID
	message
}

func (e *stepError) Error() string {
	return fmt.Sprintf("cannot take the checkpoints of all members together: %s: %s", e.member,
		e.reason)
}

// Use calls upload with this member's checkpoint for a backup, and the ID of its set. The backup is
// identified by its time, moment, in whole seconds. If the members have no checkpoints for it yet,
// Use has them taken first.
//
// The checkpoint is then deleted, unless upload fails and willRetry is set. Without a retry it must
// not be kept: another backup within the same second would get it, and lack the writes since.
func (s *Service) Use(ctx context.Context, moment time.Time, willRetry bool,
	upload func(dir string, set uint64) error) error {
	a, err := s.obtain(ctx, moment.Unix())
	if err != nil {
		return err
	}

	isSpent := false // a retry would have no use for this checkpoint
	select {
	case <-a.written:
		err = a.err
		if err == nil {
			err = upload(a.dir, a.set)
		}
		isSpent = err == nil || a.err != nil
	case <-ctx.Done():
		err = ctx.Err()
	}

	s.mu.Lock()
	defer s.mu.Unlock()

	if isSpent || !willRetry {
		s.discard(a)
	}
	s.leave(a)
	return err
}

// obtain returns the attempt that has succeeded for a backup (s.kept), and registers the caller as
// its user. Until there is one, it coordinates attempts itself, or polls while this member is
// reserved for the attempt of another.
func (s *Service) obtain(ctx context.Context, moment int64) (*attempt, error) {
	// last is the error of this member's final attempt. It is returned only after another poll,
	// because the attempt of another coordinator may succeed meanwhile.
	var last error
	var retryAt time.Time
	for tries := 0; ; {
		s.mu.Lock()
		a := s.kept
		isReserved := s.reserved != nil
		reserve := stepReserve
		// If this member has had a checkpoint for the moment already, a second backup has begun
		// within the same second, and needs a new set.
		if slices.Contains(s.moments, moment) {
			reserve = stepReserveAgain
		}

		if a != nil && a.moment == moment {
			a.users++
			s.mu.Unlock()
			return a, nil
		}
		s.mu.Unlock()

		if !isReserved && !time.Now().Before(retryAt) {
			if last != nil {
				return nil, last
			}

			first := message{step: reserve, set: max(rand.Uint64(), 1), moment: moment,
				lease: pauseLeases[tries]}
			switch err := s.coordinate(ctx, first); {
			case err == nil:
				continue
			case err.verdict == busy:
				// Another coordinator is ahead, so poll until its attempt has ended.
			case err.verdict == tooLate:
				last = ErrTooLate
			case err.verdict == failed || tries == len(pauseLeases)-1:
				last = err
			default: // the attempt was interrupted
				retryAt = time.Now().Add(firstRetryPause << tries)
				tries++
			}
		}

		select {
		case <-time.After(pollInterval/2 + rand.N(pollInterval)):
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
}

// coordinate makes one attempt, which begins with the request m.
func (s *Service) coordinate(ctx context.Context, m message) *stepError {
	_, members := s.node.Topology()
	if !slices.Contains(members, s.self) {
		members = append(members, s.self)
	}

	slices.Sort(members)
	present, err := s.reserveAll(ctx, members, m)
	s.mu.Lock()
	if s.kept != nil && s.kept.moment == m.moment { // another coordinator has succeeded meanwhile
		err = &stepError{s.self, message{verdict: busy}}
	}
	s.mu.Unlock()

	for m.step = stepFlush; err == nil && m.step <= stepKeep; m.step++ {
		timeout := stepTimeout
		switch m.step {
		case stepFlush:
			timeout = flushTimeout
		case stepPause:
			var current []ring.NodeID
			m.epoch, current = s.node.Topology()
			// A member that has joined since the reservation would be missing from the set.
			isNew := func(id ring.NodeID) bool { return !slices.Contains(members, id) }
			if slices.ContainsFunc(current, isNew) {
				m.epoch = 0 // no topology has this epoch, so the attempt is repeated
			}
		case stepTake:
			timeout = m.lease
		}

		for _, r := range s.requestAll(ctx, present, m, timeout) {
			// The checkpoints are valid by stepKeep, even if a member does not learn of it.
			if r.verdict == done || m.step == stepKeep {
				continue
			}
			if err == nil || r.verdict == failed { // a permanent failure takes precedence
				err = &r
			}
		}
	}

	if err != nil {
		m.step = stepRelease
		s.serve(m)
		for _, id := range members {
			if id != s.self {
				s.node.Send(id, m.encode())
			}
		}
	}
	return err
}

// reserveAll returns the members that have granted a reservation, and skips those that do not
// respond. It asks the members one by one until the first has granted it, and then all others at
// once. All coordinators use the same order, so exactly one of them proceeds.
func (s *Service) reserveAll(ctx context.Context, members []ring.NodeID, m message) (
	present []ring.NodeID, err *stepError) {
	for len(members) > 0 && err == nil {
		n := len(members)
		if len(present) == 0 {
			n = 1
		}
		for _, r := range s.requestAll(ctx, members[:n], m, stepTimeout) {
			if r.verdict == done {
				present = append(present, r.member)
			} else if r.verdict != noResponse {
				err = &r
			}
		}
		members = members[n:]
	}

	return present, err
}

// requestAll sends a request to several members at once, and returns their responses.
func (s *Service) requestAll(ctx context.Context, members []ring.NodeID, m message,
	timeout time.Duration) []stepError {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	responses := make([]stepError, len(members))
	var all sync.WaitGroup
	for i, id := range members {
		all.Go(func() { responses[i] = stepError{id, s.request(ctx, id, m)} })
	}
	all.Wait()
	return responses
}

// call identifies an outstanding request.
type call struct {
	to   ring.NodeID
	set  uint64
	step step
}

// request sends a request to one member, which may be this one, and waits for its response.
func (s *Service) request(ctx context.Context, to ring.NodeID, m message) message {
	if to == s.self {
		return s.serve(m)
	}

	c := call{to, m.set, m.step}
	response := make(chan message, 1)
	s.mu.Lock()
	s.calls[c] = response
	s.mu.Unlock()
	defer func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		delete(s.calls, c)
	}()

	if s.node.Send(to, m.encode()) {
		select {
		case r := <-response:
			return r
		case <-ctx.Done():
		}
	}
	return message{verdict: noResponse, reason: "the node does not respond"}
}

// deliver passes a response to the call of ask that waits for it.
func (s *Service) deliver(from ring.NodeID, m message) {
	s.mu.Lock()
	defer s.mu.Unlock()
	select {
	case s.calls[call{from, m.set, m.step}] <- m:
	default: // the request has timed out
	}
}
