package quorum_test

import (
	"errors"
	"strings"
	"testing"
	"time"

	"kvd/cmd/kvprove/simnet"
	"kvd/cmd/kvprove/testform"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/sim"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// A flush that is repeated after an unknown outcome deletes only the keys that a scan lists. A key
// that the scan omits must therefore stay deleted when the only replica of the floor fails.
func TestKeyThatAScanOmitsForAFloorDoesNotReturn(t *testing.T) {
	testform.Slow(t)
	const key = "atomic/{t}k"
	for _, c := range []struct {
		name        string
		coordinator int
		isSpan      bool
	}{{"leader", 0, false}, {"follower", 1, false}, {"span", 0, true}} {
		t.Run(c.name, func(t *testing.T) {
			s := sim.New(t, 1, func(setup *sim.Setup) {
				*setup = sim.Setup{Nodes: 3, Replicas: 3, Moves: true, CAS: true, Caches: true,
					Length: time.Second, Faults: simnet.Faults{Delay: time.Millisecond},
					Off: env.Switches{Trees: true, Hints: true}} // repair would copy the floor
			})
			s.RunFor(5 * time.Second)
			owners, _ := s.Owners(key)
			leader := owners[0]
			s.MustCommit(t, leader, sim.Flush(key)) // the first commit record has no floors
			if err := s.PutFor(leader, key, 0); err != nil {
				t.Fatal(err)
			}
			s.RunFor(time.Second)
			s.Net.Cut(leader.Name, owners[1].Name)
			s.Net.Cut(leader.Name, owners[2].Name)
			if _, err := s.CallRaw(leader, sim.Flush(key)); !errors.Is(err, wire.ErrInDoubt) {
				t.Fatalf("got %v, want an unknown outcome", err)
			}
			leader.Crash()
			s.RunFor(time.Second) // until the last proposal has been lost
			s.HealNetwork()
			leader.Start()
			s.RunFor(3 * time.Second)

			page := sim.AtomicPage([]byte(key))
			page.Level = ring.All
			if c.isSpan {
				page.LastPart = page.Part + 1
			}
			body, err := s.CallRaw(owners[c.coordinator], page)
			if err != nil {
				t.Fatal(err)
			}
			leader.Crash()
			s.RunFor(3 * time.Second)
			a, err := s.Call(owners[2], &wire.Op{Kind: wire.KindRead, Key: []byte(key)})
			if isListed := strings.Contains(string(body), key); err != nil || isListed != (len(a.Values) > 0) {
				t.Errorf("the scan returns %q, and a later read %q, %v", body, a.Values, err)
			}
		})
	}
}
