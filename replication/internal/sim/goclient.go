package sim

import (
	"context"
	"errors"
	"math/rand/v2"
	"strings"
	"time"

	"kvd/replication/internal/linear/attempt"
	"kvd/replication/internal/sender"
	"kvd/replication/internal/sim/fixture"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// goClient sends requests by the rules of the Go client; see package sender. It has no failure
// detector. It abandons every attempt that has no response after a short time, so it often suspects
// a healthy node.
//
// A call consists of attempts, each of which sends the request to one node. sender.Call decides
// what follows an attempt, and this file carries that out on the simulated network. A route is the
// list of nodes that the call tries in turn. A token is the simulator's ID of one attempt, under
// which the Checker records the writes that the attempt has caused.
type goClient struct {
	sim     *Cluster
	rng     *rand.Rand
	peers   map[ring.NodeID]*sender.Peer
	tickets attempt.Table
	deletes sender.Deletes
}

func newGoClient(s *Cluster, rng *rand.Rand) *goClient {
	return &goClient{sim: s, rng: rng, peers: map[ring.NodeID]*sender.Peer{}}
}

// goCall is one call of goClient.send.
type goCall struct {
	*goClient
	op           wire.Op
	call         sender.Call
	deadline     time.Duration
	node         *Node
	left         int           // nodes in the rest of the route
	abandonAfter time.Duration // for an attempt of a linearizable write
	token        uint64        // of the last attempt
	tokens       []uint64      // of all attempts
	done         func(token uint64, response []byte)
}

// routeLength is the number of random members that a round of attempts tries.
const routeLength = 3

// send calls done once, with the token of the last attempt.
func (g *goClient) send(first *Node, op *wire.Op, timeout time.Duration,
	done func(token uint64, response []byte)) {
	c := &goCall{goClient: g, op: *op, deadline: g.sim.Net.Now() + timeout, node: first,
		left: routeLength - 1, abandonAfter: 200 * time.Millisecond, done: done}
	c.call = sender.New(sender.Limits{Deadline: c.deadline}, g.rng.Uint64())
	c.attempt()
}

// attempt sends the request to c.node. It reports to the sender either the response or, if the
// attempt is abandoned first, a failure.
func (c *goCall) attempt() {
	s := c.sim
	id := c.node.ID
	now := c.sim.Net.Now()
	if c.peers[id] == nil {
		c.peers[id] = new(sender.Peer)
		c.peers[id].Clock.Assume(fixture.WallMillis, 0) // a first guess of the node's clock
	}

	to := sender.Target{Addr: string(id), TakesAttempts: true, Peer: c.peers[id],
		Tickets: &c.tickets, IsLinearizable: strings.HasPrefix(string(c.op.Key), ring.Atomic+"/")}
	to.Deletes = &c.deletes
	to.HasNewFeatures = c.node.Up && ring.HasNewFeatures(c.node.Core.Env.Level())
	sent := c.call.Prepare(&c.op, to, now)
	isOver := false
	check := s.responseCheck(c.node, c.deadline) // the node must respond only once, and in time
	c.token = s.sendUntil(c.node, &sent, func() time.Duration { return c.deadline },
		func(response []byte) {
			check()
			if !isOver && response != nil {
				isOver = true
				c.perform(c.call.Responded(&c.op, response, s.Net.Now()))
			}
		})

	c.tokens = append(c.tokens, c.token)
	s.Net.After(min(c.abandonAt(&sent, now), c.deadline)-now, func() {
		if isOver {
			return
		}
		isOver = true
		s.Counters["attempts abandoned"]++
		c.abandonAfter *= 2
		var err error = &sender.ConnError{Addr: to.Addr, Err: context.DeadlineExceeded}
		if c.op.Changes() {
			err = &wire.InDoubtError{Need: 1}
		}
		c.perform(c.call.Failed(&c.op, err, s.Net.Now()))
	})
}

// abandonAt returns the time at which the call stops waiting for an attempt that is sent now.
func (c *goCall) abandonAt(sent *wire.Op, now time.Duration) time.Duration {
	switch {
	// A quorum write with an upper bound on its timestamp, which makes it safe to repeat.
	case sent.Ceiling != 0:
		return c.call.RepeatAt()
	// A linearizable write that the leader can recognize if it is repeated.
	case sent.Attempt != nil:
		return now + c.abandonAfter
	case sender.MayAbandon(sent):
		return now + c.call.Timeout(sent)
	}
	return c.deadline
}

// perform carries out the sender's decision. If the sender believes that no attempt was applied,
// perform first checks that belief.
func (c *goCall) perform(next sender.Action) {
	s := c.sim
	retriesWithoutDoubt := next.Step != sender.Finish && !c.call.IsInDoubt()
	failsWithoutDoubt := next.Err != nil && !errors.Is(next.Err, wire.ErrInDoubt)
	isKnownUnapplied := retriesWithoutDoubt || failsWithoutDoubt
	for _, token := range c.tokens {
		if isKnownUnapplied && len(s.Checker.Tokens[token]) > 0 {
			s.Failf("a write of %s was applied, but its sender assumes the opposite", c.op.Key)
		}
	}

	switch next.Step {
	case sender.Finish:
		if next.Response == nil {
			next.Response = encodeError(next.Err)
		}
		s.Net.After(max(next.At-s.Net.Now(), 0), func() { c.done(c.token, next.Response) })
		return
	case sender.SameNode:
		s.Counters["attempts refused"]++
	case sender.NewRoute:
		c.node = s.AnyMember()
		c.left = routeLength - 1
	case sender.NextNode:
		if c.left == 0 {
			c.perform(c.call.RouteEnded(&c.op, s.Net.Now()))
			return
		}
		c.node = s.AnyMember()
		c.left--
	}
	s.Net.After(max(next.At-s.Net.Now(), 0), c.attempt)
}

// encodeError returns a response that tells the callers whether the outcome is unknown.
func encodeError(err error) []byte {
	if errors.Is(err, wire.ErrInDoubt) {
		return wire.AppendOpWriteError(nil, &wire.InDoubtError{Need: 1})
	}
	return wire.AppendOpWriteError(nil, &wire.UnavailableError{Need: 1})
}
