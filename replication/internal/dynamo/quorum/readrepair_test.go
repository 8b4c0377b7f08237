package quorum_test

import (
	"testing"
	"time"

	"kvd/replication/internal/member/env"
	"kvd/replication/internal/sim"
	"kvd/replication/ring"
)

// writeToOneOwner returns a cluster in which only the first owner has the value "v" of the key "k".
// Hinted handoff and anti-entropy are disabled, so only a read can repair the other owners.
func writeToOneOwner(t *testing.T) (s *sim.Cluster, owners []*sim.Node) {
	t.Helper()
	s = sim.QuietCluster(t, 3, env.Switches{Hints: true, Trees: true})
	owners, _ = s.Owners("k")
	isolate(s, owners[0])
	s.RunFor(20 * time.Second)
	if _, err := s.Put(owners[0], "k", "v", ring.One, false); err != nil {
		t.Fatal(err)
	}
	s.RunFor(10 * time.Second)
	s.HealNetwork()
	s.RunFor(10 * time.Second)
	if owners[1].Has("k") || owners[2].Has("k") {
		t.Fatal("the write has reached a second owner")
	}
	return s, owners
}

// Quorum reads are monotonic only if read repair blocks. Otherwise a later read of the other two
// owners could miss the value that this read has returned.
func TestQuorumReadWaitsForReadRepair(t *testing.T) {
	s, owners := writeToOneOwner(t)
	for _, n := range owners[1:] {
		n.Stalled = 50 * time.Millisecond
	}
	s.WantValue(t, owners[0], "k", "v")
	if !owners[1].Has("k") && !owners[2].Has("k") {
		t.Error("a quorum read has returned a value that only one owner has")
	}
}

func TestReadFetchesValueAfterDigestMismatch(t *testing.T) {
	s, owners := writeToOneOwner(t)
	wantValues(t, s, owners[1], "k", "v")
}
