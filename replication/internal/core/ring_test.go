package core_test

import (
	"encoding/json"
	"testing"

	"kvd/replication/internal/sim"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// Without these fields, a client of version 1.2 reads no expiry times, retries no writes, and scans
// one partition at a time.
func TestRingHasTheFieldsThatOldClientsNeed(t *testing.T) {
	s := sim.ChangingCluster(t, 3, 3)
	body, err := s.CallRaw(s.Nodes[0], &wire.Op{Kind: wire.KindRing})
	if err != nil {
		t.Fatal(err)
	}

	var fields map[string]any
	if err := json.Unmarshal(body, &fields); err != nil {
		t.Fatal(err)
	}
	needed := map[string]any{"level": float64(ring.Features), "takes_attempts": true, "takes_spans": true}
	for name, want := range needed {
		if fields[name] != want {
			t.Errorf("%s is %v, want %v", name, fields[name], want)
		}
	}
}
