package quorum_test

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/sim"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// Two of three owners miss writes, and return. They were a majority of witnesses that found nothing,
// so the value on the third owner survived an acknowledged delete.
func TestOutageSimulation(t *testing.T) {
	testform.Slow(t)
	first, seeds, began := uint64(1), testform.Size[uint64](3, 9, 45), time.Now()
	if *sim.Seed != 0 {
		first, seeds = *sim.Seed, 1
	} else if *sim.Budget > 0 {
		first = uint64(began.UnixNano())
	}
	seed := first
	for ; !t.Failed() && (seed < first+seeds || time.Since(began) < *sim.Budget); seed++ {
		if err := writeAfterOutage(t, seed); err != nil {
			t.Errorf("%v\nrepeat: %s", err, sim.RepeatCommand(t, seed))
		}
	}
	t.Logf("proof: outages seeds %d", seed-first)
}

func writeAfterOutage(t *testing.T, seed uint64) error {
	const keys = 60
	rng := rand.New(rand.NewPCG(seed, 0))
	s := sim.ChangingCluster(t, 3+rng.IntN(4), 3)
	if rng.IntN(2) == 0 {
		s.SetLinks(sim.DrawLinks(rng))
	}
	s.RunFor(10 * time.Second)
	key := func(i int) []byte { return fmt.Appendf(nil, "{%d}%d", seed, i) }
	owners, others := s.Owners(string(key(0)))
	rng.Shuffle(len(owners), func(i, j int) { owners[i], owners[j] = owners[j], owners[i] })
	survivor, outage := owners[0], []string{"restart", "pause", "partition"}[seed%3]
	for _, n := range owners[1:] {
		switch outage {
		case "restart":
			n.Crash()
		case "pause":
			n.Paused = true
			for _, m := range s.Nodes { // as when their send queues are full
				s.Net.Cut(m.Name, n.Name)
			}
		case "partition":
			for _, m := range append(others, survivor) {
				separate(s, n, m)
			}
		}
	}
	s.RunFor(time.Duration(1500+rng.IntN(2)*rng.IntN(20_000)) * time.Millisecond)

	// writeAll returns the keys whose write has been acknowledged.
	writeAll := func(at []*sim.Node, op wire.Op, pause time.Duration) (acknowledged []string) {
		pending := keys
		for _, i := range rng.Perm(keys) {
			op.Key = key(i)
			s.Send(at[rng.IntN(len(at))], &op, sim.Timeout, func(response []byte) {
				pending--
				if _, err := wire.DecodeResponse(response); err == nil {
					acknowledged = append(acknowledged, string(key(i)))
				}
			})
			s.RunFor(pause)
		}
		s.Until(t, "the responses", func() bool { return pending == 0 })
		return acknowledged
	}
	put := wire.Op{Kind: wire.KindWrite, Value: []byte("old"), Sloppy: true}
	if len(others) == 0 {
		put.Level = ring.One
	}
	if n := len(writeAll(owners[:1], put, 0)); n < keys {
		return fmt.Errorf("%d of %d puts succeeded during a %s", n, keys, outage)
	}

	s.Heal()
	survivor.Stalled = 10 * time.Millisecond
	s.Until(t, "responsive replicas", func() bool { return allRespond(s.Nodes) })
	deleted := writeAll(s.Nodes, wire.Op{Kind: wire.KindWrite, Tombstone: true},
		time.Duration(rng.IntN(2)*rng.IntN(20))*time.Millisecond)
	if len(deleted) < keys {
		return fmt.Errorf("%d of %d deletes succeeded after a %s", len(deleted), keys, outage)
	}
	s.RunFor(30 * time.Second)
	for _, key := range deleted {
		if v, err := s.Get(survivor, key, ring.All); err != nil || len(v.Values) > 0 {
			return fmt.Errorf("%s was deleted after a %s: %q, %v", key, outage, v.Values, err)
		}
	}
	return nil
}

func allRespond(nodes []*sim.Node) bool {
	return !slices.ContainsFunc(nodes, func(n *sim.Node) bool {
		return !n.Core.Env.Ready || slices.ContainsFunc(nodes, func(m *sim.Node) bool {
			return !n.Core.Env.IsResponsive(m.ID)
		})
	})
}

// A write waits for the third replica only while another one is unverified, and never needs it.
func TestWriteAwaitsSlowestReplicaOnlyAfterAnOutage(t *testing.T) {
	s := sim.ChangingCluster(t, 5, 3)
	owners, _ := s.Owners("k")
	put := func(when string, limit time.Duration) {
		t.Helper()
		began := s.Net.Now()
		if _, err := s.Put(owners[0], "k", "v", ring.Quorum, false); err != nil || s.Net.Now() > began+limit {
			t.Errorf("%s: %v after %v", when, err, s.Net.Now()-began)
		}
	}
	restart := func(n *sim.Node) {
		n.Crash()
		n.Start()
		s.Until(t, "responsive replicas", func() bool { return allRespond(s.Nodes) })
	}
	const prompt = 10 * time.Millisecond
	owners[2].Stalled = 100 * time.Millisecond
	put("in a healthy cluster", prompt)
	restart(owners[2])
	s.RunFor(2 * time.Second)
	put("after a restart of the slow replica", prompt)
	restart(owners[1])
	s.RunFor(10 * time.Second)
	put("after the verification of a fast replica", prompt)
	restart(owners[1])
	s.Net.After(6*time.Millisecond, func() {
		owners[2].Crash()
		owners[2].Stalled = 0
		owners[2].Start()
	})
	put("in a rolling restart", 4*prompt)
	s.RunFor(10 * time.Second)
	restart(owners[1])
	owners[2].Paused = true
	put("with an unverified and a silent replica", env.SilentAfter+prompt)
	put("once the silence is known", prompt)
}
