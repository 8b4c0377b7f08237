package quorum_test

import (
	"testing"
	"time"

	"kvd/replication/internal/member/env"
	"kvd/replication/internal/sim"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// A quorum read or write must not miss a write while all replicas respond.
func TestFallbackReplacesOnlySilentReplica(t *testing.T) {
	s := sim.QuietCluster(t, 6, env.Switches{})
	s.MakeSloppy(t)
	owners, _ := s.Owners("k")
	put := func() {
		if _, err := s.Put(owners[0], "k", "v", ring.Quorum, false); err != nil {
			t.Fatal(err)
		}
	}
	const writes = 100
	for i := range writes {
		for _, n := range owners[1:] {
			n.Slow = 0
			if i%20 == 0 { // too rarely for the hedge delay to adapt
				n.Slow = 30 * time.Millisecond
			}
		}
		put()
	}
	if n := owners[0].Core.Counts.ToFallback; n > 0 {
		t.Errorf("%d hedges for %d writes", n, writes)
	}

	owners[1].Paused, owners[2].Paused = true, true
	began := s.Net.Now()
	const shortTimeout = 150 * time.Millisecond // ends before the owners count as silent
	acknowledged := 0
	for range 3 {
		s.Send(owners[0], &wire.Op{Kind: wire.KindWrite, Key: []byte("k")}, shortTimeout, func(response []byte) {
			if _, err := wire.DecodeResponse(response); err == nil {
				acknowledged++
			}
		})
	}
	s.RunFor(shortTimeout)
	if acknowledged != 3 {
		t.Errorf("%d of 3 writes with a short deadline succeeded", acknowledged)
	}
	for range 20 {
		put()
	}
	if took := s.Net.Now() - began; took > time.Second {
		t.Errorf("with two stopped owners, 20 writes took %v", took)
	}
}
