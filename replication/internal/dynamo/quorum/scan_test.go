package quorum_test

import (
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"kvd/cmd/kvprove/simnet"
	"kvd/cmd/kvprove/testform"
	"kvd/lsm"
	"kvd/replication/internal/core"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/sim"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// If the replicas agree, one sends its page and the others send digests. If one has missed a write
// and a delete, a scan through any node returns the write and not the deleted key.
func TestScanFetchesPagesThatDiffer(t *testing.T) {
	s := sim.QuietCluster(t, 3, env.Switches{Hints: true, Trees: true, ReadRepair: true})
	here, unreachable := s.Nodes[0], s.Nodes[2]
	put := func(i int, value string, w ring.Level) {
		t.Helper()
		if _, err := s.Put(here, fmt.Sprint("{t}", i), value, w, false); err != nil {
			t.Fatal(err)
		}
	}
	want := map[string][]string{}
	for i := range 20 {
		put(i, "v", ring.All)
		want[fmt.Sprint("{t}", i)] = []string{"v"}
	}
	check := func(n *sim.Node, r ring.Level, limit int, pages, digests uint64) {
		t.Helper()
		p, d := n.Received(env.MsgPage), n.Received(env.MsgPageDigest)
		got, err := s.Scan(n, "{t}", r, limit, false)
		if err != nil || !maps.EqualFunc(got, want, slices.Equal) {
			t.Errorf("%v at %v: %v, %v", r, n.ID, got, err)
		}
		p, d = n.Received(env.MsgPage)-p, n.Received(env.MsgPageDigest)-d
		if p != pages || d != digests {
			t.Errorf("%v at %v: %d pages and %d digests came, want %d and %d", r, n.ID, p, d,
				pages, digests)
		}
	}
	check(here, ring.One, 0, 0, 0)
	check(here, ring.Quorum, 0, 0, 1)
	check(here, ring.All, 0, 0, 2)
	check(here, ring.All, 7, 0, 6) // three pages of each

	unreachable.Crash()
	s.RunFor(20 * time.Second)
	put(3, "new", ring.Quorum)
	_, err := s.Call(here, &wire.Op{Kind: wire.KindWrite, Key: []byte("{t}5"), Tombstone: true, Level: ring.Quorum,
		Durability: lsm.Sync})
	if err != nil {
		t.Fatal(err)
	}
	want["{t}3"] = []string{"new"}
	delete(want, "{t}5")
	unreachable.Start()
	s.RunFor(5 * time.Second)
	check(unreachable, ring.Quorum, 0, 1, 1)
	check(unreachable, ring.All, 0, 1, 2)
	check(here, ring.All, 0, 1, 2)
}

// A non-owner coordinates a scan in a five-node cluster. The third owner has missed all writes and
// is queried first. In the cases that are not strict, the first fallback replica has the writes
// instead.
func TestScanWhenNodesAreSlowOrDown(t *testing.T) {
	testform.Slow(t)
	crash := func(s *sim.Cluster, owners ...*sim.Node) {
		for _, o := range owners {
			o.Crash()
		}
		s.RunFor(20 * time.Second)
	}
	for _, c := range []struct {
		name           string
		harm           func(s *sim.Cluster, o []*sim.Node)
		strict         bool
		limit          time.Duration // for the scan
		pages, digests uint64        // received
		fails          bool
	}{
		{"no fault", func(*sim.Cluster, []*sim.Node) {}, true, 100 * time.Millisecond, 2, 1, false},
		{"the one with the page is slow", func(_ *sim.Cluster, o []*sim.Node) { o[2].Paused = true },
			true, time.Second, 1, 1, false},
		{"the one with the digest is slow", func(_ *sim.Cluster, o []*sim.Node) { o[0].Paused = true },
			true, time.Second, 2, 1, false},
		{"two down", func(s *sim.Cluster, o []*sim.Node) { crash(s, o[:2]...) },
			false, 100 * time.Millisecond, 2, 0, false},
		{"two down, the third silent", func(s *sim.Cluster, o []*sim.Node) {
			crash(s, o[:2]...)
			o[2].Paused = true
		}, false, 2 * sim.Timeout, 1, 0, true},
	} {
		s := sim.QuietCluster(t, 5, env.Switches{Hints: true, Trees: true, ReadRepair: true})
		s.MakeSloppy(t)
		owners, others := s.Owners("{t}")
		crash(s, owners[2])
		coordinator := others[1]
		for i := range 20 {
			level := ring.Quorum
			if !c.strict {
				level = ring.All
			}
			if _, err := s.Put(coordinator, fmt.Sprint("{t}", i), "v", level, c.strict); err != nil {
				t.Fatal(err)
			}
		}
		owners[2].Start()
		s.RunFor(5 * time.Second)
		c.harm(s, owners)
		began, p, d := s.Net.Now(), coordinator.Received(env.MsgPage), coordinator.Received(env.MsgPageDigest)
		got, err := s.Scan(coordinator, "{t}", ring.Quorum, 0, c.strict)
		_, unavailable := errors.AsType[*wire.UnavailableError](err)
		if unavailable != c.fails || !c.fails && len(got) != 20 {
			t.Errorf("%s: %d pairs, %v", c.name, len(got), err)
		}
		if took := s.Net.Now() - began; took > c.limit {
			t.Errorf("%s: the scan takes %v", c.name, took)
		}
		p, d = coordinator.Received(env.MsgPage)-p, coordinator.Received(env.MsgPageDigest)-d
		if p != c.pages || d != c.digests {
			t.Errorf("%s: %d pages and %d digests came, want %d and %d", c.name, p, d, c.pages,
				c.digests)
		}
	}
}

// TestScansDuringFaults writes one key after another while nodes come and go and messages are lost
// and doubled, and scans between writes. A scan of R replicas has to find the last value whose
// write W of them had acknowledged, or that of a write whose outcome is unknown.
func TestScansDuringFaults(t *testing.T) {
	testform.Slow(t)
	seed, seeds := testform.Seed(t), uint64(20)
	for i := range seeds {
		if err := scansDuringFaults(t, seed+i); err != nil {
			t.Errorf("seed %d: %v", seed+i, err)
		}
	}
}

func scansDuringFaults(t testing.TB, seed uint64) error {
	rng := rand.New(rand.NewPCG(seed, 7))
	s := sim.New(t, seed, func(c *sim.Setup) {
		*c = sim.Setup{Nodes: 3 + rng.IntN(3), Replicas: 3, Length: time.Second,
			Faults: simnet.Faults{Delay: 200 * time.Microsecond, Jitter: 3 * time.Millisecond,
				Loss: 0.02, Double: 0.05}}
		c.Off.Hints, c.Off.Trees = rng.IntN(2) == 0, rng.IntN(2) == 0
	})
	s.Net.Run(5 * time.Second)
	const keys = 30
	var acked [keys]string     // the last value
	var unknown [keys][]string // values of writes that failed
	scans := 0
	for step := range 300 {
		n := s.Nodes[rng.IntN(len(s.Nodes))]
		what := rng.IntN(10)
		if what > 0 && (!n.Up || n.Paused) {
			continue
		}
		switch i := rng.IntN(keys); what {
		case 0:
			toggleFault(s, n, rng)
		case 1, 2, 3:
			got, err := s.Scan(n, "{t}", ring.Quorum, rng.IntN(20), true)
			_, unavailable := errors.AsType[*wire.UnavailableError](err)
			if unavailable || err == sim.ErrNoResponse {
				continue
			}
			if err != nil {
				return fmt.Errorf("step %d: %w", step, err)
			}
			scans++
			for i, last := range acked {
				found := got[fmt.Sprint("{t}", i)]
				ok := last == "" || slices.ContainsFunc(found, func(v string) bool {
					return v == last || slices.Contains(unknown[i], v)
				})
				if !ok {
					return fmt.Errorf("step %d: key %d is %v, want %v or one of %v", step, i, found,
						last, unknown[i])
				}
			}
		default:
			key, value := fmt.Sprint("{t}", i), fmt.Sprint("v", step)
			if _, err := s.Put(n, key, value, ring.Quorum, true); err != nil {
				unknown[i] = append(unknown[i], value)
			} else {
				acked[i] = value
			}
		}
	}
	if scans < 10 {
		return fmt.Errorf("only %d scans succeeded", scans)
	}
	s.Heal()
	s.RunFor(core.ServedFor + sim.Timeout)
	if s.Checker.Idle(); s.Failure != "" {
		return errors.New(s.Failure)
	}
	return nil
}

// toggleFault crashes or pauses n, or restores the node that is already unavailable.
func toggleFault(s *sim.Cluster, n *sim.Node, rng *rand.Rand) {
	unreachable := slices.IndexFunc(s.Nodes, func(n *sim.Node) bool { return !n.Up || n.Paused })
	switch {
	case unreachable >= 0 && s.Nodes[unreachable].Paused:
		s.Nodes[unreachable].Resume()
	case unreachable >= 0:
		s.Nodes[unreachable].Start()
	case rng.IntN(2) == 0:
		n.Paused = true
	default:
		n.Crash()
	}
	s.RunFor(time.Duration(rng.IntN(2000)) * time.Millisecond)
}
