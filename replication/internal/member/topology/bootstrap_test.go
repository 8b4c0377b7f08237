package topology_test

import (
	"errors"
	"fmt"
	"testing"
	"time"

	"kvd/cmd/kvprove/simnet"
	"kvd/cmd/kvprove/testform"
	"kvd/replication/internal/dynamo/repair"
	"kvd/replication/internal/sim"
	"kvd/replication/internal/sim/simdisk"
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
					if _, err := wire.DecodeResponse(response); err == nil && op.Kind == wire.KindWrite {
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
