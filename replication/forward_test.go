package replication

import (
	"errors"
	"testing"
	"time"

	"kvd/replication/wire"
)

// A client that reaches one node only has most of its writes passed on. When the owner that has one
// dies, that is told soon, not at the deadline.
func TestOwnerDiesWithWriteThatWasPassedOn(t *testing.T) {
	oneGoroutine(t)
	s := quietCluster(5, switches{})
	owners, others := s.owners("k")
	for _, n := range owners {
		n.slow = 5 * time.Second
	}
	var answer []byte
	began, took := s.net.Now(), time.Duration(0)
	s.request(others[0], &wire.Op{Kind: wire.KindWrite, Key: []byte("k")}, time.Minute, func(a []byte) {
		answer, took = a, s.net.Now()-began
	})
	s.net.Run(began + 100*time.Millisecond)
	for _, n := range owners {
		if len(n.core.served) > 0 {
			n.crash()
		}
	}
	s.net.Run(began + time.Minute + time.Second)
	if _, err := wire.DecodeAnswer(answer); !errors.Is(err, wire.ErrInDoubt) || took > 5*time.Second {
		t.Errorf("after %v: %v", took, err)
	}
}

// The steward has stopped a moment ago when a client asks for a change: the node that is asked makes it.
func TestChangeBesideSilentSteward(t *testing.T) {
	s := changingCluster(5, 3)
	steward := s.byID[s.nodes[0].core.topology.Rebalancer.Coordinator()]
	steward.paused = true
	for _, n := range s.nodes {
		if n == steward {
			continue
		}
		began := s.net.Now()
		op := &wire.Op{Kind: wire.KindMembers, Change: []byte(`{"do":"pause"}`)}
		if _, err := s.body(n, op); err != nil || !n.core.env.Topology.Paused || s.net.Now()-began > time.Second {
			t.Errorf("%s, after %v: %v", n.id, s.net.Now()-began, err)
		}
	}
}
