package sim

import (
	"errors"
	"time"

	"kvd/replication/internal/sender"
	"kvd/replication/internal/sim/fixture"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// repeater sends writes as the Go client does; see package sender. It abandons every attempt that
// has no response when its margin has passed, so it often suspects a healthy node.
type repeater struct {
	sim    *Cluster
	clocks map[ring.NodeID]*sender.Clock
}

func newRepeater(s *Cluster) *repeater { return &repeater{s, map[ring.NodeID]*sender.Clock{}} }

// repeatedWrite is one call of repeater.send.
type repeatedWrite struct {
	*repeater
	op       wire.Op
	state    sender.Write
	deadline time.Duration
	token    uint64 // of the attempt whose response counts, or 0
	done     func(token uint64, response []byte)
}

// send calls done once, with the token of the last attempt.
func (r *repeater) send(first *Node, op *wire.Op, timeout time.Duration,
	done func(token uint64, response []byte)) {
	w := &repeatedWrite{repeater: r, op: *op, deadline: r.sim.Net.Now() + timeout, done: done}
	w.attempt(first)
}

func (w *repeatedWrite) attempt(n *Node) {
	s, now := w.sim, w.sim.Net.Now()
	if now >= w.deadline {
		w.end(0, wire.AppendOpError(nil, &wire.UnavailableError{Need: 1}, true))
		return
	}
	if w.clocks[n.ID] == nil {
		w.clocks[n.ID] = new(sender.Clock)
		w.clocks[n.ID].Assume(fixture.WallMillis, 0)
	}
	w.state.Prepare(&w.op, w.clocks[n.ID], now)
	var token uint64
	deadline := func() time.Duration { return w.deadline }
	token = s.sendUntil(n, &w.op, deadline, func(response []byte) {
		if w.token == token && response != nil {
			w.responded(n, response)
		}
	})
	w.token = token
	s.Net.After(min(w.state.RepeatAt(), w.deadline)-now, func() {
		if w.token == token {
			s.Counters["writes repeated"]++
			w.token = 0
			w.state.Abandon()
			w.attempt(s.AnyMember())
		}
	})
}

func (w *repeatedWrite) responded(n *Node, response []byte) {
	s, token := w.sim, w.token
	w.token = 0
	response, isFinal := w.state.Handle(response, w.clocks[n.ID], s.Net.Now())
	if isFinal {
		w.end(token, response)
		return
	}
	s.Counters["attempts refused"]++
	if len(s.Checker.Tokens[token]) > 0 && w.op.Floor == 0 && !w.state.IsInDoubt() {
		s.Failf("an attempt for %s was applied, but its refusal denies that", w.op.Key)
	}
	now := s.Net.Now()
	s.Net.After(max(min(w.state.Pause(now), w.deadline-now), 0), func() { w.attempt(n) })
}

func (w *repeatedWrite) end(token uint64, response []byte) {
	_, err := wire.DecodeAnswer(response)
	if err != nil && w.state.IsInDoubt() && !errors.Is(err, wire.ErrInDoubt) {
		response = wire.AppendOpError(nil, &wire.InDoubtError{Need: 1}, true)
	}
	w.done(token, response)
}
