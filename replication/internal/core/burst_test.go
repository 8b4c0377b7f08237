package core_test

import (
	"fmt"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/lsm/roundtrip"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/sim"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// burst sends increments to each of the nodes at once, and waits for all responses.
func (l *steadyLoad) burst(each int, at []*sim.Node) (r loadResult) {
	before, began, left := l.rounds(), l.Net.Now(), each*len(at)
	for i := range left {
		op := &wire.Op{Kind: wire.KindChange, Key: fmt.Appendf(nil, "atomic/%d", i%loadKeys+loadKeys),
			Make: wire.Change{Do: wire.DoAdd, By: 1}}
		l.Send(at[i/each], op, 10*time.Second, func(response []byte) {
			if _, err := wire.DecodeResponse(response); err != nil {
				r.failed++
			}
			r.longest = l.Net.Now() - began
			left--
		})
	}
	l.RunAtMost(time.Minute, func() bool { return left == 0 })
	for part, round := range l.rounds() {
		r.moves = max(r.moves, round-before[part])
	}
	return r
}

func TestBusyNodeGivesItsPeersMoreTime(t *testing.T) {
	testform.Slow(t)
	stall := func(l *steadyLoad) { l.PauseFor(l.Nodes[0], 200*time.Millisecond) }
	// The requests for a peer count as load only if they were in flight at its last reply. A peer that stalls before
	// it has replied in the burst thus gets no more time; see TestWaitingRequestsDoNotDelayAFailover.
	stallLater := func(l *steadyLoad) {
		for _, n := range l.Nodes[1:] {
			n.Do(func(c *sim.Core) { c.Env.Ping(l.Nodes[0].ID) })
		}
		l.Net.After(time.Millisecond, func() { stall(l) })
	}
	crash := func(l *steadyLoad) { l.Nodes[0].Crash() }
	for name, c := range map[string]struct {
		fault     func(*steadyLoad)
		requests  int // at each node
		longPolls int
		failsOver bool
		longest   time.Duration
	}{
		"a peer stalls in a burst":         {stallLater, 3000, 0, false, 400 * time.Millisecond},
		"a peer stalls as a burst begins":  {stall, 3000, 0, true, 400 * time.Millisecond},
		"a peer stalls without a burst":    {stall, loadKeys, 0, true, 400 * time.Millisecond},
		"a peer dies in a burst":           {crash, 3000, 0, true, 2 * time.Second},
		"a peer dies beside idle watchers": {crash, loadKeys, 2000, true, 250 * time.Millisecond},
	} {
		t.Run(name, func(t *testing.T) {
			l := newSteadyLoad(t, 5)
			l.burst(loadKeys, l.Nodes) // elects the leaders
			for _, n := range l.Nodes {
				for range c.longPolls {
					n.Core.Env.Admit(env.Origin{})
					n.Core.Env.AddLongPolls(1)
				}
			}
			c.fault(l)
			r := l.burst(c.requests, l.Nodes[1:])
			if r.failed > 0 || r.moves > 0 != c.failsOver || r.longest > c.longest {
				t.Errorf("got %+v", r)
			}
		})
	}
}

// Requests that only waited for a dead leader counted as load, which gave that leader more time.
func TestWaitingRequestsDoNotDelayAFailover(t *testing.T) {
	testform.Slow(t)
	key := []byte("atomic/popular")
	for name, op := range map[string]*wire.Op{
		"reads":      {Kind: wire.KindRead, Key: key},
		"increments": {Kind: wire.KindChange, Key: key, Make: wire.Change{Do: wire.DoAdd, By: 1}},
	} {
		l := newSteadyLoad(t, 3)
		send := func(at *sim.Node, done func()) {
			l.Send(at, op, 10*time.Second, func(response []byte) {
				if _, err := wire.DecodeResponse(response); err != nil {
					t.Errorf("one of the %s fails: %v", name, err)
				}
				done()
			})
		}
		owners := l.Nodes[0].Core.Env.Place.Owners(ring.PartitionOf(key))
		leader, entry := l.ByID[owners[0]], l.ByID[owners[1]]
		send(entry, func() {})
		l.RunFor(time.Second)

		leader.Paused = true
		began, left := l.Net.Now(), 3000
		for range left {
			send(entry, func() { left-- })
		}
		l.RunAtMost(time.Minute, func() bool { return left == 0 })
		if took := l.Net.Now() - began; took > 400*time.Millisecond {
			t.Errorf("with %s, the failover takes %v", name, took)
		}
	}
}

// A reply from just before a burst made all of its requests count as load. A peer that died then was replaced a
// second later than at any other moment.
func TestReplyBeforeABurstDoesNotDelayAFailover(t *testing.T) {
	testform.Slow(t)
	l := newSteadyLoad(t, 5)
	l.burst(loadKeys, l.Nodes) // elects the leaders
	l.RunFor(time.Second)
	for _, n := range l.Nodes[1:] {
		n.Do(func(c *sim.Core) {
			c.Env.Probe(l.Nodes[0].ID)
			c.Env.Ping(l.Nodes[0].ID)
		})
	}
	l.RunFor(roundtrip.CheckInterval - time.Millisecond) // the next check finds the whole burst in flight
	l.Nodes[0].Paused = true
	if r := l.burst(3000, l.Nodes[1:]); r.failed > 0 || r.longest > 400*time.Millisecond {
		t.Errorf("got %+v", r)
	}
}
