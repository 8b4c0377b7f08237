package quorum_test

import (
	"errors"
	"testing"
	"time"

	"kvd/replication/internal/member/env"
	"kvd/replication/internal/sim"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// The node has connected to the fallback replicas, but not yet to the other owners.
func TestRestartedNodeDoesNotReplaceHealthyOwners(t *testing.T) {
	s := sim.QuietCluster(t, 5, env.Switches{})
	s.MakeSloppy(t)
	owners, _ := s.Owners("k")
	restarted := owners[0]
	restarted.Crash()
	if _, err := s.Put(owners[1], "k", "v", ring.Quorum, true); err != nil {
		t.Fatal(err)
	}
	for _, n := range owners[1:] {
		s.Net.Cut(restarted.Name, n.Name)
		s.Net.Cut(n.Name, restarted.Name)
	}
	restarted.Start()
	s.RunFor(200 * time.Millisecond)
	_, readErr := s.Get(restarted, "k", ring.Quorum)
	for name, err := range map[string]error{"read": readErr, "delete": s.Delete(restarted, "k")} {
		if _, isRetryable := errors.AsType[*wire.UnavailableError](err); !isRetryable {
			t.Errorf("a %s that misses the value returns %v", name, err)
		}
	}

	s.RunFor(600 * time.Millisecond) // a front end is still retrying
	if _, err := s.Put(restarted, "k", "w", ring.Quorum, false); err != nil {
		t.Errorf("with owners that stay unreachable: %v", err)
	}
}
