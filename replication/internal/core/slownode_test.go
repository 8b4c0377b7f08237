package core_test

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/internal/sender"
	"kvd/replication/internal/sim"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// steadyLoad reads and writes siblings and linearizable keys at a fixed rate, as front ends do.
type steadyLoad struct {
	*sim.Cluster
	rng      *rand.Rand
	interval time.Duration
	change   func(op *wire.Op)
}

type loadResult struct {
	p99, longest time.Duration
	failed       int
	moves        uint64 // the most rounds that one partition has begun
}

const loadKeys = 100

func newSteadyLoad(t *testing.T, nodes int) *steadyLoad {
	l := &steadyLoad{Cluster: sim.AtomicCluster(t, nodes, 3), rng: rand.New(rand.NewPCG(1, 1)),
		interval: 2 * time.Millisecond, change: func(*wire.Op) {}}
	l.run(4*time.Second, l.Nodes)
	return l
}

func (l *steadyLoad) rounds() (all [ring.Partitions]uint64) {
	for _, n := range l.Nodes {
		for part := 0; n.Up && part < ring.Partitions; part++ {
			all[part] = max(all[part], n.Replica.PromisedRound(ring.Partition(part)))
		}
	}
	return all
}

func (l *steadyLoad) run(length time.Duration, at []*sim.Node) (r loadResult) {
	var times []time.Duration
	before, requests := l.rounds(), int(length/l.interval)
	for range requests {
		op := &wire.Op{Kind: wire.KindRead,
			Key: fmt.Appendf(nil, "%s/%d", []string{"user", "atomic"}[l.rng.IntN(2)], l.rng.IntN(loadKeys))}
		if l.rng.IntN(2) == 0 {
			op.Kind, op.Value = wire.KindWrite, fmt.Append(nil, l.Calls)
		}
		l.change(op)
		began := l.Net.Now()
		l.Send(at[l.rng.IntN(len(at))], op, 10*time.Second, func(response []byte) {
			if _, err := wire.DecodeResponse(response); err != nil {
				r.failed++
			}
			times = append(times, l.Net.Now()-began)
		})
		l.RunFor(l.interval)
	}
	l.RunAtMost(time.Minute, func() bool { return len(times) == requests })
	for part, round := range l.rounds() {
		r.moves = max(r.moves, round-min(before[part], round))
	}
	slices.Sort(times)
	r.p99, r.longest = times[requests*99/100], times[requests-1]
	return r
}

func (l *steadyLoad) partitionsLedBy(n *sim.Node) (count int) {
	for _, part := range l.Place.Owned(n.ID) {
		if n.Replica.PromisedTo(part).Node() == n.ID.Number() {
			count++
		}
	}
	return count
}

func TestSlowNodeIsAvoidedUntilItRecovers(t *testing.T) {
	testform.Slow(t)
	for name, c := range map[string]struct {
		sim.Slowness
		hidesFromOwnClients bool
	}{
		"reads": {sim.Slowness{Reads: 150 * time.Millisecond}, true},
		"syncs": {sim.Slowness{Syncs: 400 * time.Millisecond}, true},
		"hung":  {sim.Slowness{}, true},
		"cpu":   {sim.Slowness{Pause: 80 * time.Millisecond}, false},
		"loss":  {sim.Slowness{Loss: 0.1}, false},
	} {
		for _, nodes := range []int{3, 5}[:testform.Size(1, 1, 2)] {
			t.Run(fmt.Sprint(name, nodes), func(t *testing.T) {
				l := newSteadyLoad(t, nodes)
				slow, others := l.Nodes[0], l.Nodes[1:]
				healthy, led := l.run(2*time.Second, l.Nodes), l.partitionsLedBy(slow)
				slow.Degrade(c.Slowness)
				end, at := func() { slow.Degrade(sim.Slowness{}) }, l.Nodes
				if name == "hung" {
					end, at = slow.Hang(), others
				}
				onset := l.run(8*time.Second, at)
				lasting := l.run(12*time.Second, l.Nodes)
				measured := lasting
				if !c.hidesFromOwnClients {
					measured = l.run(4*time.Second, others)
				}
				t.Logf("healthy %v, onset %v, lasting %v, measured %v", healthy, onset, lasting, measured)
				if onset.failed+lasting.failed+measured.failed > 0 || measured.p99 > 2*healthy.p99 ||
					onset.moves+lasting.moves > 2 {
					t.Error("the slow node was not hidden")
				}
				end()
				after := l.run(16*time.Second, l.Nodes)
				if now := l.partitionsLedBy(slow); now < led || after.failed > 0 {
					t.Errorf("after its recovery it leads %d partitions instead of %d: %v", now, led, after)
				}
			})
		}
	}
}

func TestOrdinaryConditionsMoveNoLeaders(t *testing.T) {
	testform.Slow(t)
	// queue gives each disk a limited rate.
	queue := func(l *steadyLoad, cost func(w *replica.Work) time.Duration) {
		for _, n := range l.Nodes {
			var freeAt time.Duration
			n.BeforeWork = func(w *replica.Work) time.Duration {
				freeAt = max(freeAt, l.Net.Now()) + cost(w)
				return freeAt - l.Net.Now()
			}
		}
	}
	for name, begin := range map[string]func(l *steadyLoad){
		"all nodes slow": func(l *steadyLoad) {
			for i, n := range l.Nodes {
				n.Slow = time.Duration(30+10*i) * time.Millisecond
			}
		},
		"all nodes throttled": func(l *steadyLoad) { l.Throttle(80*time.Millisecond, 100*time.Millisecond) },
		"overload": func(l *steadyLoad) {
			queue(l, func(*replica.Work) time.Duration { return 2750 * time.Microsecond })
		},
		"one distant zone": func(l *steadyLoad) {
			l.Nodes[0].Distance = 40 * time.Millisecond
			l.RunFor(time.Minute)
		},
		"one busy key": func(l *steadyLoad) {
			l.interval /= 4
			l.change = func(op *wire.Op) {
				if l.rng.IntN(4) > 0 {
					op.Key = []byte("atomic/0")
				}
			}
		},
		"large values": func(l *steadyLoad) {
			l.SetLinks(time.Millisecond, 5e6)
			l.change = func(op *wire.Op) {
				if op.Changes() && l.rng.IntN(20) == 0 {
					op.Value = append(op.Value, make([]byte, 100<<10)...)
				}
			}
		},
		"a slow node and a dead one": func(l *steadyLoad) {
			l.Nodes[0].Slow = 50 * time.Millisecond
			l.run(4*time.Second, l.Nodes)
			l.Nodes[2].Crash()
			l.run(4*time.Second, l.Nodes[:2])
		},
	} {
		t.Run(name, func(t *testing.T) {
			l := newSteadyLoad(t, 3)
			begin(l)
			at := slices.DeleteFunc(slices.Clone(l.Nodes), func(n *sim.Node) bool { return !n.Up })
			r := l.run(12*time.Second, at)
			// Without the dead node, nothing shows that the other one is slow, so it leads again.
			if t.Log(r); r.failed > 0 || r.moves > uint64(3-len(at)) {
				t.Errorf("%d requests failed, and a partition had %d new leaders", r.failed, r.moves)
			}
		})
	}
}

// The write waited for the disk until its deadline, and its client did not repeat it.
func TestHungCoordinatorPassesWritesOn(t *testing.T) {
	for _, isHung := range []bool{true, false} {
		s := sim.AtomicCluster(t, 3, 3)
		n := s.Nodes[0]
		if isHung {
			n.Disk.Space.Hangs++
		} else {
			n.Slow = 400 * time.Millisecond
		}
		op := wire.Op{Kind: wire.KindWrite, Key: []byte("k")}
		to := sender.Target{TakesAttempts: true, Peer: new(sender.Peer)}
		to.Peer.Clock.Assume(n.Instant().WallMillis, s.Net.Now())
		call, attempts := sender.New(sender.Limits{Deadline: s.Net.Now() + 3*time.Second}, 1), 0
		next := sender.Action{Step: sender.SameNode}
		for ; next.Step == sender.SameNode; attempts++ {
			var response []byte
			sent := call.Prepare(&op, to, s.Net.Now())
			s.Send(n, &sent, 3*time.Second, func(r []byte) { response = r })
			s.Until(t, "the response", func() bool { return response != nil })
			next = call.Responded(&op, response, s.Net.Now())
		}
		if next.Step != sender.Finish || next.Err != nil || (attempts == 2) != isHung {
			t.Errorf("hung %v: %+v after %d attempts", isHung, next, attempts)
		}
	}
}

func TestIsolatedSlowNodeServesLevelOne(t *testing.T) {
	s := sim.AtomicCluster(t, 3, 3)
	n := s.Nodes[0]
	n.Do(func(c *sim.Core) { env.DeclareSlow(c.Env, n.ID) })
	s.Nodes[1].Paused, s.Nodes[2].Paused = true, true
	if _, err := s.Put(n, "k", "v", ring.One, false); err != nil {
		t.Error(err)
	}
}

// One member returns the partitions to a node while another still finds it slow.
func TestDifferentVerdictsDelayNoRequest(t *testing.T) {
	testform.Slow(t)
	for _, apart := range []time.Duration{-5 * time.Second, 0, 4 * time.Second, 6 * time.Second} {
		l := newSteadyLoad(t, 3)
		l.interval = 5 * time.Millisecond
		l.change = func(op *wire.Op) { op.Key = fmt.Append(nil, "atomic/", l.rng.IntN(1000)) }
		l.run(10*time.Second, l.Nodes[1:2])
		for i, after := range []time.Duration{max(-apart, 0), max(apart, 0)} {
			declare := func() { env.DeclareSlow(l.Nodes[i].Core.Env, l.Nodes[2].ID) }
			declare()
			l.Net.After(after, declare)
		}
		if r := l.run(25*time.Second, l.Nodes[1:2]); r.failed > 0 || r.longest > 40*time.Millisecond {
			t.Errorf("%v apart: %+v", apart, r)
		}
	}
}

// The slow node forwarded all writes to the peer that responded first, which refused them.
func TestSlowNodeForwardsNoWritesToAFullDisk(t *testing.T) {
	s := sim.AtomicCluster(t, 3, 3)
	n := s.Nodes[0]
	s.Nodes[1].Disk.LimitFreeSpace(0)
	s.RunFor(2 * env.DiskReportInterval)
	n.Do(func(c *sim.Core) { env.DeclareSlow(c.Env, n.ID) })
	for i := range 20 {
		if _, err := s.Put(n, fmt.Sprint(i), "v", ring.Quorum, false); err != nil {
			t.Fatal(err)
		}
	}
}

// Leaders and coordinators moved to another region, although a quorum hides slow syncs.
func TestOnlySlowReadsMoveWorkToADistantZone(t *testing.T) {
	testform.Slow(t)
	for _, s := range []sim.Slowness{{Syncs: 400 * time.Millisecond}, {Reads: 400 * time.Millisecond}} {
		l := newSteadyLoad(t, 3)
		l.interval, l.Nodes[2].Distance = 5*time.Millisecond, 40*time.Millisecond
		l.RunFor(time.Minute)
		l.Nodes[0].Degrade(s)
		if r := l.run(8*time.Second, l.Nodes); r.failed > 0 || (r.moves > 0) != (s.Reads > 0) {
			t.Errorf("%+v: %+v", s, r)
		}
	}
}
