package gossip

import (
	"bytes"
	"encoding/hex"
	"fmt"
	"math"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/replication/ring"
)

func TestLossAcrossSizesAndSeeds(t *testing.T) {
	testform.Slow(t)
	testform.SkipRace(t, "one goroutine")
	t.Parallel()
	for _, n := range []int{2, 3, 5, 20}[:testform.Size(3, 4, 4)] {
		for seed := uint64(1); seed <= testform.Size[uint64](1, 1, 2); seed++ {
			g := newGossipNet(n, seed)
			g.loss = 0.1
			wrong := 0
			g.run(time.Hour, func() { wrong += g.falselyDown() })
			if wrong > 0 {
				t.Errorf("%d members, seed %d: down %d times in an hour at 10 %% loss", n, seed, wrong)
			}
		}
	}
}

// mergeState returns the part of the table that must not depend on the order of merges.
func mergeState(m *Membership) (s string) {
	for i := range m.table {
		s += fmt.Sprintf("%d/%d ", m.table[i].incarnation, m.table[i].heartbeat)
	}
	return s
}

// Merging is commutative and idempotent.
func TestMergeIsOrderIndependent(t *testing.T) {
	seed := testform.Seed(t)
	rng := rand.New(rand.NewPCG(seed, 1))
	ids := []ring.NodeID{"n1", "n2", "n3", "n4"}
	for range 200 {
		var tables [][]Row
		for range 6 {
			var rows []Row
			for _, id := range ids[1:] {
				rows = append(rows, Row{Number: id.Number(), Incarnation: rng.Uint32N(3),
					Heartbeat: rng.Uint64N(4), Suspect: rng.IntN(2) == 0})
			}
			tables = append(tables, rows)
		}
		merged := func(order []int) string {
			m := New("n1", ids, 1, time.Second, rng)
			for _, i := range order {
				m.Receive(time.Second, "n2", tables[i])
			}
			return mergeState(m)
		}
		want := merged([]int{0, 1, 2, 3, 4, 5})
		if got := merged(append(rng.Perm(6), rng.Perm(6)...)); got != want {
			t.Fatalf("seed %d: %s in one order, %s in another", seed, want, got)
		}
	}
}

func TestMergeRule(t *testing.T) {
	for _, c := range []struct {
		name                string
		incarnation         uint32
		heartbeat           uint64
		advances            bool
		wantInc             uint32
		wantBeat            uint64
		wantVerdict, before Verdict
	}{
		{"an older heartbeat", 2, 9, false, 2, 10, Suspect, Suspect},
		{"the same", 2, 10, false, 2, 10, Suspect, Suspect},
		{"the next heartbeat", 2, 11, true, 2, 11, Alive, Down},
		{"an older incarnation with a higher heartbeat", 1, 99, false, 2, 10, Suspect, Suspect},
		{"a new incarnation restarts the heartbeat", 3, 1, true, 3, 1, Alive, Down},
	} {
		ids := []ring.NodeID{"n1", "n2", "n3"}
		m := New("n1", ids, 1, time.Second, rand.New(rand.NewPCG(1, 1)))
		now := time.Minute
		m.table[2].incarnation, m.table[2].heartbeat, m.table[2].verdict = 2, 10, c.before
		m.Heard(now, "n2")
		m.Receive(now, "n2", []Row{{Number: ids[2].Number(), Incarnation: c.incarnation,
			Heartbeat: c.heartbeat}})
		x := m.table[2]
		if x.incarnation != c.wantInc || x.heartbeat != c.wantBeat || x.verdict != c.wantVerdict ||
			(x.detector.last == now) != c.advances {
			t.Errorf("%s: %d/%d, %v", c.name, x.incarnation, x.heartbeat, x.verdict)
		}
	}
}

// Receive returns this node's incarnation as the sender knows it.
func TestReceiveReturnsOwnIncarnation(t *testing.T) {
	ids := []ring.NodeID{"n1", "n2"}
	m := New("n1", ids, 1, time.Second, rand.New(rand.NewPCG(1, 1)))
	rows := []Row{{Number: ids[0].Number(), Incarnation: 7, Heartbeat: 3}}
	if own := m.Receive(0, "n2", rows); own != 7 || m.Incarnation("n1") != 1 {
		t.Errorf("the peer knows incarnation %d, the node has %d", own, m.Incarnation("n1"))
	}
	if own := m.Receive(0, "n9", rows); own != 0 {
		t.Errorf("incarnation %d from a non-member was accepted", own)
	}
}

func TestGossipBytes(t *testing.T) {
	ids := []ring.NodeID{"n1", "n2"}
	m := New("n1", ids, 3, time.Second, rand.New(rand.NewPCG(1, 1)))
	m.table[0].heartbeat = 300
	m.table[1].verdict = Down
	const want = "01" + "a704b0f4" + "03000000" + "ac02" + "00" + "47daf977" + "00000000" + "00" + "01"
	if got := hex.EncodeToString(m.Gossip(nil, true)); got != want {
		t.Errorf("%s, not %s", got, want)
	}
}

func TestGossipOfFiftyFitsADatagram(t *testing.T) {
	m := newGossipNet(50, 1).members[0]
	for i := range m.table {
		m.table[i].incarnation, m.table[i].heartbeat = math.MaxUint32, math.MaxUint64
	}
	if n := len(m.Gossip(nil, true)); n != 1+50*19 {
		t.Errorf("%d bytes", n)
	}
}

func TestDecodeRejectsNonCanonicalInput(t *testing.T) {
	row := func(rest ...byte) []byte { return append([]byte{0, 1, 2, 3, 4, 1, 0, 0, 0}, rest...) }
	for name, b := range map[string][]byte{
		"nothing": nil, "flags": {2}, "cut short": row(5), "overlong": row(0x80, 0, 0),
		"verdict": row(5, 2), "half a row": append(row(5, 1), 9),
	} {
		if rows, _, err := Decode(b); err == nil {
			t.Errorf("%s: %v", name, rows)
		}
	}
}

func FuzzGossipIsCanonical(f *testing.F) {
	f.Add(newGossipNet(3, 1).members[0].Gossip(nil, true))
	f.Add([]byte{0})
	f.Fuzz(func(t *testing.T, b []byte) {
		rows, wantReply, err := Decode(b)
		if err != nil {
			return
		}
		again := []byte{0}
		if wantReply {
			again[0] = 1
		}
		for _, r := range rows {
			again = r.appendTo(again)
		}
		if !bytes.Equal(again, b) {
			t.Errorf("%x became %x", b, again)
		}
	})
}

// If one node receives no heartbeats of a member, directly or relayed, only the need for
// confirmation keeps it from marking that member Down.
func TestDownRequiresConfirmation(t *testing.T) {
	run := func(confirm bool) error {
		g := newGossipNet(5, 9)
		for _, m := range g.members {
			m.SetConfirmation(confirm)
		}
		g.deaf[[2]int{1, 0}] = true
		var err error
		g.run(10*time.Minute, func() {
			if n := g.falselyDown(); n > 0 && err == nil {
				err = fmt.Errorf("after %v %d live members are down", g.now, n)
			}
		})
		return err
	}
	if err := run(true); err != nil {
		t.Errorf("with confirmation: %v", err)
	}
	if run(false) == nil {
		t.Error("the scenario also passes without confirmation, so it tests nothing")
	}
}

// Merging a table of 1,000 members takes under a millisecond, even if 300 of them are suspects.
func TestLargeTableMergesQuickly(t *testing.T) {
	testform.SkipRace(t, "one goroutine")
	var ids []ring.NodeID
	for i := range 1000 {
		ids = append(ids, ring.NodeID(fmt.Sprintf("n%d", i+1)))
	}
	const now = time.Second
	m := New("n1", ids, 5, time.Second, rand.New(rand.NewPCG(1, 1)))
	healthy := m.Gossip(nil, false)
	for i := range 300 {
		x := &m.table[3*i+2]
		x.verdict, x.suspectedBy = Suspect, map[int]time.Duration{1: now}
	}
	for _, table := range [][]byte{healthy, m.Gossip(nil, false)} {
		fastest := time.Hour
		for range 20 {
			start := time.Now()
			rows, _, err := Decode(table)
			if err != nil {
				t.Fatal(err)
			}
			m.Receive(now, "n2", rows)
			fastest = min(fastest, time.Since(start))
		}
		if fastest > time.Millisecond {
			t.Errorf("merging a gossip table takes %v", fastest)
		}
	}
}

// During a network partition each side marks the other Down. Afterwards all members are up again.
func TestPartition(t *testing.T) {
	g := newGossipNet(5, 10)
	g.run(30*time.Second, nil)
	side := []int{0, 0, 0, 1, 1}
	for i := range side {
		for j := range side {
			g.cut[[2]int{i, j}] = side[i] != side[j]
		}
	}
	g.run(30*time.Second, nil)
	for i, m := range g.members {
		for j := range side {
			if want := side[i] != side[j]; i != j && (m.table[j].verdict == Down) != want {
				t.Errorf("during the partition: n%02d marks n%02d as %v", i, j, m.table[j].verdict)
			}
		}
	}
	clear(g.cut)
	g.run(10*time.Second, nil)
	if n := g.falselyDown(); n > 0 {
		t.Errorf("after the partition: %d members are down", n)
	}
}

// A heartbeat is known to all within a number of rounds that grows with the logarithm of n.
func TestHeartbeatSpreadsInLogarithmicRounds(t *testing.T) {
	testform.Slow(t)
	testform.SkipRace(t, "one goroutine")
	t.Parallel()
	for _, n := range []int{3, 10, 25, 50} {
		var rounds []float64
		for seed := uint64(1); seed <= testform.Size[uint64](3, 3, 10); seed++ {
			g := newGossipNet(n, seed)
			g.run(20*time.Second, nil)
			beat := g.members[0].table[0].heartbeat + 1
			for g.members[0].table[0].heartbeat < beat {
				g.run(100*time.Millisecond, nil)
			}
			began := g.now - 100*time.Millisecond
			knows := func() (k int) {
				for _, m := range g.members {
					if m.table[0].heartbeat >= beat {
						k++
					}
				}
				return k
			}
			for knows() < n && g.now-began < time.Minute {
				g.run(100*time.Millisecond, nil)
			}
			rounds = append(rounds, (g.now - began).Seconds())
		}
		worst, limit := slices.Max(rounds), math.Log2(float64(n))+2
		t.Logf("%d members: %.1f rounds at most in %d seeds", n, worst, len(rounds))
		if worst > limit {
			t.Errorf("%d members: more than %.1f rounds", n, limit)
		}
	}
}

// A removed node gossips until it stops, so it must keep its own row in the table.
func TestRemovedNodeKeepsOwnRow(t *testing.T) {
	ids := []ring.NodeID{"n1", "n2", "n3"}
	for _, self := range ids {
		m := New(self, ids, 7, time.Second, rand.New(rand.NewPCG(1, 1)))
		m.SetMembers(time.Second, slices.DeleteFunc(slices.Clone(ids), func(id ring.NodeID) bool { return id == self }))
		m.Tick(2 * time.Second)
		if own := m.table[m.self]; own.id != self || own.incarnation != 7 {
			t.Errorf("the own row of %s has the ID %s and incarnation %d", self, own.id, own.incarnation)
		}
	}
}
