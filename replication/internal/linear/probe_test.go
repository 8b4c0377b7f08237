package linear_test

import (
	"fmt"
	"maps"
	"slices"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/sim"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

const (
	// frontEndDeadline is what the Redis, memcached and HTTP front ends give a request.
	frontEndDeadline = 10 * time.Second
	// deadPeerBound leaves a front end time for the read before its write within 3 s.
	deadPeerBound = 2600 * time.Millisecond
)

// timedResponse is the result of a request, filled in while the simulation runs.
type timedResponse struct {
	what string
	took time.Duration
	err  error
}

func timedRequest(s *sim.Cluster, n *sim.Node, op *wire.Op) *timedResponse {
	r := &timedResponse{what: fmt.Sprintf("%v of %s at %s", op.Kind, op.Key, n.ID), took: env.Never,
		err: sim.ErrNoResponse}
	began := s.Net.Now()
	s.Send(n, op, frontEndDeadline, func(response []byte) {
		r.took = s.Net.Now() - began
		_, r.err = wire.DecodeResponse(response)
	})
	return r
}

func incrementOp(key string) *wire.Op {
	return &wire.Op{Kind: wire.KindChange, Key: []byte(key), Make: wire.Change{Do: wire.DoAdd, By: 1}}
}

// requestEverywhere sends each kind of request for several keys to every running node.
func requestEverywhere(s *sim.Cluster) (all []*timedResponse) {
	for _, n := range s.Nodes {
		for i := 0; i < 8 && n.Up && !n.Paused; i++ {
			atomic, plain := fmt.Sprint("atomic/", i), fmt.Append(nil, "plain/", n.ID, i)
			for _, op := range []*wire.Op{
				incrementOp(atomic),
				{Kind: wire.KindRead, Key: []byte(atomic)},
				{Kind: wire.KindWrite, Key: plain},
				{Kind: wire.KindWrite, Key: plain, Level: ring.All, Strict: true},
				{Kind: wire.KindRead, Key: plain, Level: ring.All, Strict: true},
			} {
				all = append(all, timedRequest(s, n, op))
			}
		}
	}
	return all
}

// A write that needs a dead peer must fail within deadPeerBound, because clients retry after 5 s.
func TestDeadPeerIsReportedInTime(t *testing.T) {
	testform.Slow(t)
	cut := func(in, out bool) func(*sim.Cluster, *sim.Node) {
		return func(s *sim.Cluster, victim *sim.Node) {
			for _, n := range s.Nodes {
				if in {
					s.Net.Cut(n.Name, victim.Name)
				}
				if out {
					s.Net.Cut(victim.Name, n.Name)
				}
			}
		}
	}
	deaths := map[string]func(*sim.Cluster, *sim.Node){
		"crashed":        func(_ *sim.Cluster, n *sim.Node) { n.Crash() },
		"stopped":        func(_ *sim.Cluster, n *sim.Node) { n.Paused = true },
		"cut off":        cut(true, true),
		"cannot receive": cut(true, false),
		"cannot send":    cut(false, true),
		"restarted just before the timeout": func(s *sim.Cluster, n *sim.Node) {
			n.Paused = true
			s.Net.After(1800*time.Millisecond, func() { n.Crash(); n.Start() })
		},
	}
	sizes := []int{4, 2, 3}
	if testing.Short() {
		sizes = sizes[:1]
	}
	for _, nodes := range sizes {
		s := sim.AtomicCluster(t, nodes, min(nodes, 3))
		for _, name := range slices.Sorted(maps.Keys(deaths)) {
			s.Heal()
			s.RunFor(2 * time.Second)
			requestEverywhere(s) // elects the leaders
			s.RunFor(time.Second)
			owners, _ := s.Owners("atomic/0")
			deaths[name](s, owners[0])
			all := requestEverywhere(s)
			s.RunFor(deadPeerBound)
			for _, r := range all {
				if r.took > deadPeerBound {
					t.Errorf("%s, %d nodes: no response to %s after %v", name, nodes, r.what, deadPeerBound)
					break
				}
			}
		}
	}
}

// An owner without requests of its own must notice that the leader is dead, instead of redirecting
// other nodes to it until its connection times out.
func TestOwnerStopsRedirectingToDeadLeader(t *testing.T) {
	testform.Slow(t)
	s := sim.AtomicCluster(t, 4, 3)
	owners, others := s.Owners("atomic/k")
	for _, n := range s.Nodes {
		if _, err := s.CallRaw(n, incrementOp("atomic/k")); err != nil {
			t.Fatal(err)
		}
	}
	owners[0].Paused = true
	first := timedRequest(s, others[0], incrementOp("atomic/k"))
	s.RunFor(deadPeerBound)
	if first.err != nil {
		t.Errorf("the write that was forwarded to the dead leader: %v", first.err)
	}
	second := timedRequest(s, others[0], incrementOp("atomic/k"))
	s.RunFor(time.Second)
	if second.err != nil {
		t.Errorf("the next write: %v", second.err)
	}
}

// Only the link between one node and the leader fails, so no other owner takes over.
func TestUnreachableLeaderIsReportedInTime(t *testing.T) {
	testform.Slow(t)
	s := sim.AtomicCluster(t, 4, 3)
	owners, others := s.Owners("atomic/k")
	for _, n := range s.Nodes {
		if _, err := s.CallRaw(n, incrementOp("atomic/k")); err != nil {
			t.Fatal(err)
		}
	}
	s.Net.Cut(others[0].Name, owners[0].Name)
	timedRequest(s, others[0], incrementOp("atomic/k"))
	s.RunFor(deadPeerBound)
	r := timedRequest(s, others[0], incrementOp("atomic/k"))
	s.RunFor(deadPeerBound)
	if r.took > deadPeerBound {
		t.Errorf("no response after %v", deadPeerBound)
	}
}

// An owner that has stopped resigning has heard from its peers, which were only slow.
func TestResignationLapses(t *testing.T) {
	for age, want := range map[time.Duration]bool{env.CheckInterval: true, 3 * env.CheckInterval: false} {
		s := sim.AtomicCluster(t, 3, 3)
		forwarder, resigner, other := s.Nodes[0], s.Nodes[1].ID, s.Nodes[2].ID
		forwarder.Do(func(c *sim.Core) { c.Env.NoteResignation(resigner, 0) })
		s.RunFor(age)
		forwarder.Do(func(c *sim.Core) { c.Env.Ping(other) })
		s.RunFor(10 * time.Millisecond)
		forwarder.Do(func(c *sim.Core) {
			if c.Env.AcceptResignation(resigner, 0, 0) != want {
				t.Errorf("after %v, the resignation counts: %v", age, !want)
			}
		})
	}
}

// Probes must not turn slowness into errors.
func TestSlowPeerIsNotDead(t *testing.T) {
	testform.Slow(t)
	s := sim.AtomicCluster(t, 4, 3)
	network := s.Net.Faults
	slowdowns := map[string]func(s *sim.Cluster, queried *sim.Node){
		"slow disks": func(s *sim.Cluster, _ *sim.Node) {
			for _, n := range s.Nodes {
				n.Slow = 2 * time.Second
			}
		},
		"slow network": func(s *sim.Cluster, _ *sim.Node) { s.Net.Faults.Delay = 800 * time.Millisecond },
		"the asked node is paused": func(s *sim.Cluster, queried *sim.Node) {
			s.Net.Faults.Delay = 200 * time.Millisecond
			s.Net.After(300*time.Millisecond, func() { queried.Paused = true })
			s.Net.After(4*time.Second, func() {
				tick := func() { queried.Step(env.Event{Kind: env.EventTick}) }
				queried.Held = append([]func(){tick}, queried.Held...)
				queried.Resume() // its timers fire before it reads the waiting responses
			})
		},
	}
	for _, name := range slices.Sorted(maps.Keys(slowdowns)) {
		for _, op := range []*wire.Op{
			incrementOp("atomic/k"),
			{Kind: wire.KindWrite, Key: []byte("k"), Level: ring.All, Strict: true},
		} {
			s.Net.Faults = network
			s.Heal()
			_, others := s.Owners(string(op.Key))
			if _, err := s.CallRaw(others[0], op); err != nil {
				t.Fatal(err)
			}
			s.RunFor(time.Second)
			slowdowns[name](s, others[0])
			r := timedRequest(s, others[0], op)
			s.RunFor(frontEndDeadline)
			if r.err != nil || r.took < deadPeerBound {
				t.Errorf("%s: %s took %v: %v; want a slow success", name, r.what, r.took, r.err)
			}
		}
	}
}
