package gossip

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/replication/ring"
)

// gossipNet simulates members that exchange only gossip.
type gossipNet struct {
	now     time.Duration
	rng     *rand.Rand
	members []*Membership
	up      []bool
	cut     map[[2]int]bool
	deaf    map[[2]int]bool // the second gets no heartbeats of the first, not even relayed
	loss    float64
}

func newGossipNet(n int, seed uint64) *gossipNet {
	g := &gossipNet{rng: rand.New(rand.NewPCG(seed, 2)), cut: map[[2]int]bool{},
		deaf: map[[2]int]bool{}}
	var ids []ring.NodeID
	for i := range n {
		ids = append(ids, ring.NodeID(fmt.Sprintf("n%02d", i)))
	}
	for _, id := range ids {
		g.members = append(g.members, New(id, ids, 1, time.Second, g.rng))
		g.up = append(g.up, true)
	}
	return g
}

func (g *gossipNet) send(from, to int, wantReply bool) {
	if !g.up[to] || g.cut[[2]int{from, to}] || g.deaf[[2]int{from, to}] || g.rng.Float64() < g.loss {
		return
	}
	rows, reply, err := Decode(g.members[from].Gossip(nil, wantReply))
	if err != nil {
		panic(err)
	}
	rows = slices.DeleteFunc(rows, func(r Row) bool {
		about := slices.IndexFunc(g.members[to].table, func(x member) bool { return x.id.Number() == r.Number })
		return g.deaf[[2]int{about, to}]
	})
	g.members[to].Heard(g.now, g.members[from].table[from].id)
	g.members[to].Receive(g.now, g.members[from].table[from].id, rows)
	if reply {
		g.send(to, from, false)
	}
}

// run advances the time by d and calls each after every step.
func (g *gossipNet) run(d time.Duration, each func()) {
	const step = 100 * time.Millisecond
	for end := g.now + d; g.now < end; g.now += step {
		for i, m := range g.members {
			if !g.up[i] || g.now < m.Next() {
				continue
			}
			for _, id := range m.Tick(g.now) {
				g.send(i, m.index(id), true)
			}
		}
		if each != nil {
			each()
		}
	}
}

// falselyDown counts the pairs of live members in which one has marked the other Down.
func (g *gossipNet) falselyDown() (n int) {
	for i, m := range g.members {
		for j := range g.members {
			if i != j && g.up[i] && g.up[j] && m.table[j].verdict == Down {
				n++
			}
		}
	}
	return n
}

func TestAllMembersDetectCrash(t *testing.T) {
	testform.Slow(t)
	testform.SkipRace(t, "one goroutine")
	for _, n := range []int{2, 3, 5, 20, 50} {
		g := newGossipNet(n, uint64(n))
		g.run(30*time.Second, nil)
		g.up[0] = false
		began, seen := g.now, time.Duration(0)
		g.run(60*time.Second, func() {
			all := true
			for i := 1; i < n; i++ {
				all = all && g.members[i].table[0].verdict == Down
			}
			if all && seen == 0 {
				seen = g.now - began
			}
		})
		t.Logf("%d members: a crash is known to all after %v", n, seen)
		if seen == 0 || seen > 30*time.Second {
			t.Errorf("%d members: it took %v", n, seen)
		}
		g.members[0] = New("n00", ids(g), 2, time.Second, g.rng)
		g.members[0].next = g.now
		g.up[0] = true
		g.run(5*time.Second, nil)
		for i := 1; i < n; i++ {
			if g.members[i].table[0].verdict != Alive {
				t.Errorf("%d members: n%02d has not noticed that it is back", n, i)
			}
		}
	}
}

func ids(g *gossipNet) (all []ring.NodeID) {
	for i := range g.members {
		all = append(all, g.members[0].table[i].id)
	}
	return all
}

func TestMessageLossMarksNoMemberDown(t *testing.T) {
	testform.SkipRace(t, "one goroutine")
	g := newGossipNet(9, 3)
	g.loss = 0.1
	wrong := 0
	g.run(time.Hour, func() { wrong += g.falselyDown() })
	if wrong > 0 {
		t.Errorf("live members were down %d times in an hour at 10 %% loss", wrong)
	}
}

func TestOneWayLinkMarksNoMemberDown(t *testing.T) {
	g := newGossipNet(5, 4)
	g.cut[[2]int{1, 0}] = true
	g.run(10*time.Minute, func() {
		if n := g.falselyDown(); n > 0 {
			t.Fatalf("after %v %d live members are down", g.now, n)
		}
	})
}

// A process that was paused for a minute does not count the pause as silence of the others.
func TestResumedProcessMarksNoMemberDown(t *testing.T) {
	g := newGossipNet(5, 5)
	g.run(30*time.Second, nil)
	g.up[0] = false
	g.run(time.Minute, nil)
	g.up[0] = true
	g.run(5*time.Second, func() {
		for j := 1; j < 5; j++ {
			if g.members[0].table[j].verdict == Down {
				t.Fatalf("the resumed process marks n%02d as down", j)
			}
		}
	})
	if n := g.falselyDown(); n > 0 {
		t.Errorf("%d live members are down", n)
	}
}

func TestHeartbeatsSpreadQuickly(t *testing.T) {
	testform.SkipRace(t, "one goroutine")
	g := newGossipNet(50, 6)
	g.run(20*time.Second, nil)
	beat := g.members[0].table[0].heartbeat
	g.run(8*time.Second, nil)
	for i, m := range g.members {
		if m.table[0].heartbeat < beat {
			t.Errorf("n%02d has not heard heartbeat %d within 8 rounds", i, beat)
		}
	}
}

// After an outage of an hour the next one is noticed as soon as the first.
func TestOutageDoesNotDelayDetection(t *testing.T) {
	g := newGossipNet(3, 7)
	g.run(30*time.Second, nil)
	for range 2 {
		g.up[2] = false
		g.run(20*time.Second, nil)
		if g.members[0].table[2].verdict != Down {
			t.Fatalf("at %v the outage is not detected", g.now)
		}
		g.run(time.Hour, nil)
		g.up[2] = true
		g.run(20*time.Second, nil)
	}
}

func FuzzDecodeGossip(f *testing.F) {
	f.Add(newGossipNet(3, 1).members[0].Gossip(nil, true))
	f.Fuzz(func(t *testing.T, b []byte) {
		rows, _, err := Decode(b)
		if err == nil && len(rows)*10 > len(b) {
			t.Errorf("%d rows of %d bytes", len(rows), len(b))
		}
	})
}
