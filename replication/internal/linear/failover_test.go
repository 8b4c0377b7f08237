package linear_test

import (
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/replication/internal/linear"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/sim"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// counterClient increments a key through one node, one request at a time.
type counterClient struct {
	lastAck, longestGap time.Duration
	unknown             int
	pause               time.Duration
}

func (c *counterClient) run(s *sim.Cluster, n *sim.Node, key string) {
	s.Send(n, incrementOp(key), frontEndDeadline, func(response []byte) {
		_, err := wire.DecodeResponse(response)
		if err == nil {
			c.longestGap = max(c.longestGap, s.Net.Now()-c.lastAck)
			c.lastAck = s.Net.Now()
		}
		if errors.Is(err, wire.ErrInDoubt) {
			c.unknown++
		}
		s.Net.After(c.pause, func() { c.run(s, n, key) })
	})
}

// Every node that can reach a majority of the owners must serve its clients again soon, and the
// owners must settle on one leader instead of deposing each other.
func TestOneFaultCostsAKeyAboutASecond(t *testing.T) {
	testform.Slow(t)
	t.Parallel()
	const key, bound = "atomic/k", 1300 * time.Millisecond
	// nodes[0] is the leader, and nodes[3] is not an owner. A fault returns the nodes that it spares.
	type fault func(s *sim.Cluster, nodes []*sim.Node) []*sim.Node
	faults := map[string]fault{
		"paused leader": func(_ *sim.Cluster, nodes []*sim.Node) []*sim.Node {
			nodes[0].Paused = true
			return nodes[1:]
		},
		"leader that cannot receive": func(s *sim.Cluster, nodes []*sim.Node) []*sim.Node {
			for _, n := range nodes[1:] {
				s.Net.Cut(n.Name, nodes[0].Name)
			}
			return nodes[1:]
		},
		"replica that cannot receive": func(s *sim.Cluster, nodes []*sim.Node) []*sim.Node {
			spared := []*sim.Node{nodes[0], nodes[2], nodes[3]}
			for _, n := range spared {
				s.Net.Cut(n.Name, nodes[1].Name)
			}
			return spared
		},
	}
	for i := 1; i <= 3; i++ {
		faults[fmt.Sprint("leader cut from node ", i)] = func(s *sim.Cluster, nodes []*sim.Node) []*sim.Node {
			s.Net.Cut(nodes[0].Name, nodes[i].Name)
			s.Net.Cut(nodes[i].Name, nodes[0].Name)
			return nodes
		}
	}
	for name, inject := range faults {
		t.Run(name, func(t *testing.T) {
			s := sim.AtomicCluster(t, 4, 3)
			nodes := slices.Concat(s.Owners(key))
			clients := map[*sim.Node]*counterClient{}
			for _, n := range nodes {
				clients[n] = &counterClient{lastAck: s.Net.Now(), pause: 20 * time.Millisecond}
				clients[n].run(s, n, key)
			}
			s.RunFor(time.Second)
			spared := inject(s, nodes)
			s.RunFor(8 * time.Second)
			for _, n := range spared {
				c := clients[n]
				gap := max(c.longestGap, s.Net.Now()-c.lastAck)
				t.Logf("node %d: no write for %v, %d unknown outcomes", slices.Index(nodes, n), gap, c.unknown)
				if gap > bound || c.unknown > 2 {
					t.Errorf("want at most %v and 2 unknown outcomes", bound)
				}
			}
		})
	}
}

// A busy leader always has a proposal to resolve when it is deposed, for which it needs a new round.
func TestBusyOwnersWithoutALinkStopDeposingEachOther(t *testing.T) {
	testform.Slow(t)
	t.Parallel()
	const key = "atomic/k"
	s := sim.AtomicCluster(t, 3, 3)
	owners, _ := s.Owners(key)
	clients := make([]counterClient, 9)
	for i := range clients {
		clients[i].run(s, owners[i%3], key)
	}
	s.RunFor(100 * time.Millisecond)
	s.Net.Cut(owners[0].Name, owners[1].Name)
	s.Net.Cut(owners[1].Name, owners[0].Name)
	s.RunFor(4 * time.Second)
	round := func() uint64 { return owners[2].Replica.PromisedRound(ring.PartitionOf([]byte(key))) }
	settled, before := s.Net.Now(), round()
	s.Net.Run(settled + 2*time.Second)
	if round() != before {
		t.Errorf("the leader has changed %d more times", round()-before)
	}
	for i, c := range clients {
		if c.lastAck < settled {
			t.Errorf("client %d is not served", i)
		}
	}
}

// Each repetition of a read made the leader send the value again, so a large one never arrived.
func TestReadWaitsForSlowLeaderThatRespondsToProbes(t *testing.T) {
	t.Parallel()
	const key = "atomic/k"
	s := sim.AtomicCluster(t, 4, 3)
	owners, others := s.Owners(key)
	s.Send(owners[0], incrementOp(key), frontEndDeadline, func([]byte) {})
	s.RunFor(100 * time.Millisecond)
	owners[1].Paused, owners[2].Paused = true, true // the leader waits for them
	s.Send(others[0], &wire.Op{Kind: wire.KindRead, Key: []byte(key)}, frontEndDeadline, func([]byte) {})
	s.RunFor(time.Second)
	if n := others[0].Core.Counts.Forwarded; n != 1 {
		t.Errorf("the read was forwarded %d times", n)
	}
}

func TestReadLeavesPausedLeaderWithinASecond(t *testing.T) {
	t.Parallel()
	const key = "atomic/k"
	s := sim.AtomicCluster(t, 3, 3)
	owners, _ := s.Owners(key)
	s.Send(owners[0], incrementOp(key), frontEndDeadline, func([]byte) {})
	s.RunFor(100 * time.Millisecond)
	owners[0].Paused = true
	began, err := s.Net.Now(), errors.New("no response")
	s.Send(owners[1], &wire.Op{Kind: wire.KindRead, Key: []byte(key)}, frontEndDeadline, func(response []byte) {
		t.Logf("the read took %v", s.Net.Now()-began)
		_, err = wire.DecodeResponse(response)
	})
	s.RunFor(time.Second)
	if err != nil {
		t.Error(err)
	}
}

// Each change of the leader costs three syncs and the leader's cache, which made slow nodes slower.
func TestNoLeaderIsDeposedWhenAllNodesAreSlow(t *testing.T) {
	testform.Slow(t)
	for name, slowDown := range map[string]func(*sim.Cluster){
		"CPU quota":  func(s *sim.Cluster) { s.Throttle(140*time.Millisecond, 150*time.Millisecond) },
		"busy hosts": func(s *sim.Cluster) { s.Throttle(250*time.Millisecond, time.Second) },
		"slow disks": func(s *sim.Cluster) {
			for _, n := range s.Nodes {
				n.Slow = 200 * time.Millisecond
			}
		},
	} {
		const key = "atomic/k"
		s := sim.AtomicCluster(t, 3, 3)
		clients := make([]counterClient, 9)
		for i := range clients {
			clients[i].pause = time.Duration(20+50*i) * time.Millisecond
			clients[i].run(s, s.Nodes[i%3], key)
		}
		slowDown(s)
		s.RunFor(4 * time.Second) // the first node that pauses is the only slow one
		round := func() uint64 { return s.Nodes[0].Replica.PromisedRound(ring.PartitionOf([]byte(key))) }
		before, suspicions := round(), 0
		for range 20 {
			s.RunFor(500 * time.Millisecond)
			for i, n := range s.Nodes {
				if n.Core.Env.IsSuspect(s.Nodes[(i+1)%3].ID) || n.Core.Env.IsSuspect(s.Nodes[(i+2)%3].ID) {
					suspicions++
				}
			}
		}
		if round() != before || suspicions > 0 {
			t.Errorf("%s: %d new rounds, %d suspicions", name, round()-before, suspicions)
		}
		for i, c := range clients {
			if c.lastAck < s.Net.Now()-2*time.Second || c.unknown > 0 {
				t.Errorf("%s: client %d is not served: %+v", name, i, c)
			}
		}
	}
}

// After several failovers, each owner can take another for the leader. Requests then circled until their deadline.
func TestOwnersThatRedirectToEachOtherElectALeader(t *testing.T) {
	t.Parallel()
	const key = "atomic/k"
	s, part := sim.AtomicCluster(t, 4, 3), ring.PartitionOf([]byte(key))
	owners, others := s.Owners(key)
	for i, n := range owners {
		linear.SetKnownLeader(n.Core.Shards[env.ShardOf(part)].Linear, part, owners[(i+1)%3].ID)
	}
	if _, err := s.CallRaw(others[0], incrementOp(key)); err != nil {
		t.Error(err)
	}
}
