package linear_test

import (
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/replication/internal/sim"
	"kvd/replication/internal/sim/fixture"
	"kvd/replication/wire"
)

// The pause of a backup delays transactions and the purging of tombstones, but no plain request.
func TestBackupPauseDelaysOnlyTransactionsAndPurges(t *testing.T) {
	testform.Slow(t)
	s := sim.AtomicCluster(t, 3, 3)
	owners, _ := s.Owners(sim.CommitA)
	n, other := owners[0], "atomic/{t}other" // another node would soon suspect the leader, and take over
	pause := func(isPaused bool) {
		for _, n := range s.Nodes {
			n.Replica.PauseCommits(isPaused)
		}
	}
	s.MustCommit(t, n, fixture.CommitWrites("0", sim.CommitA, sim.CommitB))
	s.RunFor(time.Second)
	pause(true)
	for _, change := range []wire.Change{{Value: []byte("v")}, {Do: wire.DoDelete}} {
		if _, err := s.Change(n, other, change); err != nil {
			t.Fatalf("a plain write during the pause: %v", err)
		}
	}
	if s.RunFor(2 * time.Second); !n.Has(other) {
		t.Error("a tombstone was purged during the pause")
	}
	var response []byte
	s.Send(n, fixture.CommitWrites("1", sim.CommitA, sim.CommitB), sim.Timeout, func(b []byte) { response = b })
	s.RunFor(500 * time.Millisecond)
	s.WantBoth(t, n, "0")
	if rec := commitRecord(n); response != nil || rec.Exists() {
		t.Fatalf("a transaction during the pause has the response %q and the record %+v", response, rec)
	}
	if failed := n.Core.Counts.StoreErrors; failed > 0 {
		t.Errorf("the pause counts as %d storage errors, which raises an alert", failed)
	}
	pause(false)
	s.RunFor(500 * time.Millisecond)
	if _, err := wire.DecodeResponse(response); err != nil {
		t.Fatalf("the transaction after the pause: %v", err)
	}
	s.WantBoth(t, n, "1")
	// If the pause ends between the purges of two owners, anti-entropy first restores the tombstone.
	if !s.RunAtMost(10*time.Second, func() bool { return !n.Has(other) }) {
		t.Error("the tombstone was not purged after the pause")
	}
}
