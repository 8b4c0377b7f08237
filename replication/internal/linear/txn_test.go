package linear_test

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/replication/internal/sim"
	"kvd/replication/internal/sim/fixture"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// TestTransactionSimulation runs the simulator with transfers between the accounts of a hash tag,
// and with plain requests for the same keys. The history of each tag must be strictly serializable
// (T1), so its total never changes (T2), and its keys must be available after the faults (T3). Half
// of the seeds take a backup, which must hold the state of a serial history too (T4). Clients
// also scan the keys (T5), and send commands that the partition leader executes (T6).
func TestTransactionSimulation(t *testing.T) {
	testform.Slow(t)
	testform.SkipRace(t, "each seed has one goroutine, and TestSimulation covers the workers")
	t.Parallel()
	seeds := testform.Size[uint64](1, 3, 10)
	if ring.Partitions < 1024 && !testing.Short() {
		seeds = 300
	}
	sim.RunSeeds(t, "transactions", seeds, 50, sim.DrawTransactions)
}

// TestTwoPhaseSimulation checks the same for banks whose keys are in two to five partitions. Some
// seeds add evictions and flushes, a watcher of the change feed, or snapshots of all banks.
func TestTwoPhaseSimulation(t *testing.T) {
	testform.Slow(t)
	testform.SkipRace(t, "each seed has one goroutine, and TestSimulation covers the workers")
	t.Parallel()
	seeds := testform.Size[uint64](1, 3, 10)
	if ring.Partitions < 1024 && !testing.Short() {
		seeds = 300
	}
	counters := sim.RunSeeds(t, "two-phase", seeds, 50, sim.DrawTwoPhase)
	for _, name := range sim.RarePaths {
		if counters["seeds"] >= 300 && counters[name] == 0 {
			t.Errorf("the seeds have no %s", name)
		}
	}
}

// The leader dies when the writes are only in the commit record. They span several pages.
func TestScanSeesWritesInCommitRecord(t *testing.T) {
	s, owners := sim.CommitCluster(t)
	s.MustCommit(t, owners[0], fixture.CommitWrites("old", sim.CommitA, sim.CommitB))
	var keys []string
	for i := range 30 {
		keys = append(keys, fmt.Sprint("atomic/{t}", i))
		if _, err := s.Get(owners[0], keys[i], 0); err != nil { // so that the leader need not learn it
			t.Fatal(err)
		}
	}
	value := strings.Repeat("v", 20<<10)
	op := fixture.CommitWrites(value, append(keys, sim.CommitA)...)
	op.Txn.Writes = append(op.Txn.Writes, wire.TxnWrite{Key: []byte(sim.CommitB), Delete: true})
	commitOnly(t, s, owners, op)
	owners[0].Crash()
	for _, limit := range []int{0, 7} {
		got, err := s.Scan(owners[1], sim.CommitA, ring.Quorum, limit, false)
		if err != nil || len(got) != len(keys)+1 || got[sim.CommitB] != nil ||
			!slices.Equal(got[sim.CommitA], []string{value}) {
			t.Errorf("limit %d: %d keys, %.10q, %v", limit, len(got), got[sim.CommitA], err)
		}
	}
	page := sim.AtomicPage([]byte(sim.CommitA))
	page.Lower, page.Upper = []byte("atomic/{t}20"), []byte("atomic/{t}22")
	body, err := s.CallRaw(owners[2], page)
	if n, _, _ := wire.MeasureClusterPage(body, page.Lower, false); err != nil || n != 2 {
		t.Errorf("a range of two keys has %d, %v", n, err)
	}
	if owners[1].Has(keys[0]) {
		t.Error("the writes have been applied, so the scans did not need the commit record")
	}
}

// A commit record that only a minority has stored must not hide a key, once a later leader has
// replaced it.
func TestScanIgnoresAbandonedCommitRecord(t *testing.T) {
	testform.Slow(t)
	s, owners := sim.CommitCluster(t)
	s.MustCommit(t, owners[0], fixture.CommitWrites("1", sim.CommitA, sim.CommitB))
	s.RunFor(time.Second)
	s.WantBoth(t, owners[0], "1")
	for _, n := range owners[1:] {
		s.Net.Cut(owners[0].Name, n.Name)
	}
	s.Send(owners[0], wire.NewTransact(&wire.Txn{Writes: []wire.TxnWrite{{Key: []byte(sim.CommitA), Delete: true},
		{Key: []byte(sim.CommitB), Delete: true}}}), time.Second, func([]byte) {})
	s.RunFor(20 * time.Millisecond)
	owners[0].Crash()
	s.RunFor(time.Second)
	s.WantBoth(t, owners[1], "1")
	s.Net.Heal()
	owners[0].Start()
	s.RunFor(20 * time.Millisecond)
	if rec := commitRecord(owners[0]); !rec.Exists() {
		t.Fatal("the former leader does not have the abandoned record")
	}
	wantScan(t, s, owners[0], "1")
}

// A fallback replica stores no linearizable keys, so it cannot make up for a missing owner.
func TestScanOfLinearizableBucketNeedsMajority(t *testing.T) {
	testform.Slow(t)
	s := sim.AtomicCluster(t, 5, 3)
	s.MakeSloppy(t)
	owners, _ := s.Owners(sim.CommitA)
	owners[0].Crash()
	owners[1].Crash()
	s.RunFor(10 * time.Second)
	_, err := s.CallRaw(owners[2], sim.AtomicPage([]byte(sim.CommitA)))
	if _, isUnavailable := errors.AsType[*wire.UnavailableError](err); !isUnavailable {
		t.Errorf("scan of the bucket: %v", err)
	}
	if _, err := s.Scan(owners[2], sim.CommitA, ring.Quorum, 0, false); err != nil {
		t.Errorf("sloppy scan of all buckets: %v", err)
	}
}
