package topology_test

import (
	"errors"
	"fmt"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/replication/internal/dynamo/repair"
	"kvd/replication/internal/sim"
	"kvd/replication/internal/sim/simdisk"
	"kvd/replication/simnet"
	"kvd/replication/wire"
)

// Clients use a new five-node cluster while some nodes are still asking for their previous
// incarnation and others already accept writes. No node may conclude that a peer has older data. A
// request that cannot be served yet must fail immediately, because a waiting read blocks all later
// reads of its key.
func TestNewClusterServesWhileItsNodesComeUp(t *testing.T) {
	testform.Slow(t)
	for seed := range uint64(6) {
		s := sim.New(t, seed, func(c *sim.Setup) {
			*c = sim.Setup{Nodes: 5, Replicas: 3, Length: time.Second,
				Faults: simnet.Faults{Delay: 200 * time.Microsecond, Jitter: 300 * time.Microsecond}}
		})
		for i, n := range s.Nodes {
			n.Crash()
			n.Disk = new(simdisk.Disk)
			s.Net.After(time.Duration(i*i)*10*time.Millisecond, n.Start)
		}
		s.Net.Faults.Loss = 1 // until they have connected
		s.Net.After(200*time.Millisecond, func() { s.Net.Faults.Loss = 0 })
		longest, written := time.Duration(0), 0
		for i := 0; s.Net.Now() < 2000*time.Millisecond; i++ {
			key := fmt.Appendf(nil, "k%d", i%300)
			for _, op := range []*wire.Op{{Kind: wire.KindRead, Key: key}, {Kind: wire.KindWrite, Key: key}} {
				began := s.Net.Now()
				s.Send(s.Nodes[i%5], op, sim.Timeout, func(response []byte) {
					if response == nil {
						return // the node has not started yet
					}
					if began >= 200*time.Millisecond { // a lost query is not repeated on the same connection
						longest = max(longest, s.Net.Now()-began)
					}
					if _, err := wire.DecodeAnswer(response); err == nil && op.Kind == wire.KindWrite {
						written++
					} else if e, ok := errors.AsType[*wire.UnavailableError](err); err != nil && (!ok ||
						e.Got >= e.Need) {
						t.Errorf("seed %d: %v", seed, err)
					}
				})
			}
			s.RunFor(2 * time.Millisecond)
		}
		if longest > time.Second || written == 0 {
			t.Errorf("seed %d: a request took %v, %d writes", seed, longest, written)
		}
		for _, n := range s.Nodes {
			if len(repair.Inspect(n.Core.Repair).Awaited) > 0 {
				t.Errorf("seed %d: reads by %s do not count in %d partitions", seed, n.ID,
					len(repair.Inspect(n.Core.Repair).Awaited))
			}
		}
	}
}

// A voter that had waited long for the others slept for MaxBootstrapPause after the level had been raised.
func TestLateBootstrapEndsWhenTheLevelIsRaised(t *testing.T) {
	testform.Slow(t)
	s := sim.New(t, 1, func(c *sim.Setup) {
		*c = sim.Setup{Nodes: 3, Replicas: 3, Length: time.Second, Bootstraps: true, Moves: true, IsNew: true,
			Faults: simnet.Faults{Delay: 200 * time.Microsecond, Jitter: 300 * time.Microsecond}}
	})
	late := s.Nodes[2]
	late.Crash() // its disk is then no longer new, so it records the voters without raising the level
	s.RunFor(30 * time.Second)
	late.Start()
	s.Until(t, "the rise of the level", func() bool { return s.Nodes[0].Core.Env.Level() > 0 })
	s.RunFor(time.Second)
	for _, n := range s.Nodes {
		for _, op := range n.Operations() {
			if fmt.Sprintf("%T", op) == "*topology.bootstrapOp" {
				t.Errorf("%s is still bootstrapping", n.ID)
			}
		}
	}
}

// A voter that had waited long for the others slept for MaxBootstrapPause if its first attempt to raise
// the level came to nothing.
func TestLateBootstrapRaisesTheLevelSoon(t *testing.T) {
	testform.Slow(t)
	for seed := range uint64(12) {
		s := sim.New(t, seed, func(c *sim.Setup) {
			*c = sim.Setup{Nodes: 3, Replicas: 3, Length: time.Second, Bootstraps: true, Moves: true, IsNew: true,
				Faults: simnet.Faults{Delay: time.Millisecond, Jitter: 8 * time.Millisecond}}
		})
		first, restarted := s.Nodes[0].Core.Env, s.Nodes[1:]
		for _, n := range restarted {
			n.Crash() // only the first node can then raise the level
		}
		s.RunFor(time.Duration(28_000+50*seed) * time.Millisecond)
		for _, n := range restarted {
			n.Start()
		}
		s.RunAtMost(time.Minute, func() bool { return first.Known.Turn > 1 })
		if !s.RunAtMost(5*time.Second, func() bool { return first.Level() > 0 }) {
			t.Errorf("seed %d: the level has not risen at %v", seed, s.Net.Now())
		}
	}
}
