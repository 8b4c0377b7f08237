package settled_test

import (
	"errors"
	"fmt"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/replication/internal/cas"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/internal/sim"
	"kvd/replication/internal/sim/fixture"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

const key = "atomic/k"

func put(t *testing.T, s *sim.Cluster, n *sim.Node, key, value string) {
	t.Helper()
	if _, err := s.Change(n, key, wire.Change{Value: []byte(value)}); err != nil {
		t.Fatal(err)
	}
}

// read returns the value of a key, and whether it was settled.
func read(t *testing.T, s *sim.Cluster, n *sim.Node, key string) (value string, isSettled bool) {
	t.Helper()
	before := n.Core.Counts.Settled
	a, err := s.Get(n, key, ring.Quorum)
	if err != nil {
		t.Fatal(err)
	}
	if len(a.Values) > 0 {
		value = string(a.Values[0])
	}
	return value, n.Core.Counts.Settled > before
}

// readAtLeader uses a level that settled reads do not serve, and that linearizable buckets ignore.
func readAtLeader(t *testing.T, s *sim.Cluster, n *sim.Node, key string) string {
	t.Helper()
	a, err := s.Get(n, key, ring.All)
	if err != nil || len(a.Values) != 1 {
		t.Fatal(a, err)
	}
	return string(a.Values[0])
}

func isolate(s *sim.Cluster, n *sim.Node) {
	for _, m := range s.Nodes {
		if m != n {
			s.Net.Cut(n.Name, m.Name)
			s.Net.Cut(m.Name, n.Name)
		}
	}
}

func recordOf(n *sim.Node, key []byte) *cas.Record {
	rec, _ := cas.RecordOf(n.Disk.Live.Object(ring.PartitionOf(key), key))
	return &rec
}

// countSent counts the messages of each kind from now on.
func countSent(s *sim.Cluster) map[env.Kind]int {
	counts := map[env.Kind]int{}
	s.OnSend = func(_ *sim.Node, message []byte) { counts[env.Kind(message[0])]++ }
	return counts
}

func TestEveryNodeReadsWithoutTheLeader(t *testing.T) {
	testform.Slow(t)
	for _, shape := range [][2]int{{1, 1}, {2, 2}, {3, 3}, {5, 3}, {5, 5}} {
		s := sim.AtomicCluster(t, shape[0], shape[1])
		put(t, s, s.Nodes[0], key, "v")
		if _, err := s.Put(s.Nodes[0], "quorum", "v", ring.All, true); err != nil {
			t.Fatal(err)
		}
		s.RunFor(2 * time.Second)
		sent := countSent(s)
		for _, n := range s.Nodes {
			for key, want := range map[string]string{key: "v", "quorum": "v", "atomic/absent": ""} {
				if got, isSettled := read(t, s, n, key); got != want || !isSettled {
					t.Errorf("%v: %s reads %q for %s; settled: %v", shape, n.ID, got, key, isSettled)
				}
			}
		}
		if sent[env.MsgForward]+sent[env.MsgConfirm]+sent[env.MsgRead] > 0 {
			t.Errorf("%v: messages: %v", shape, sent)
		}
	}
}

// Rule 1.
func TestReplicaThatHasMissedAWriteIsNotRead(t *testing.T) {
	for _, key := range []string{key, "quorum"} {
		s := sim.AtomicCluster(t, 3, 3)
		owners, _ := s.Owners(key)
		for _, value := range []string{"old", "new"} {
			if _, err := s.Put(owners[0], key, value, ring.Quorum, true); err != nil {
				t.Fatal(err)
			}
			s.RunFor(20 * time.Millisecond)
			s.Net.Cut(owners[0].Name, owners[2].Name)
		}
		s.HealNetwork()
		if got, _ := read(t, s, owners[2], key); got != "new" {
			t.Errorf("%s is %q", key, got)
		}
	}
}

// Rule 2: all replicas have applied a write, and lose it in a power failure.
func TestUnsyncedRecordIsNotRead(t *testing.T) {
	testform.Slow(t)
	for range 4 { // each crash may keep some unsynced writes
		s := sim.AtomicCluster(t, 3, 3)
		owners, _ := s.Owners(key)
		put(t, s, owners[0], key, "old")
		s.RunFor(time.Second)
		for _, n := range s.Nodes {
			n.Degrade(sim.Slowness{Syncs: 200 * time.Millisecond})
		}
		s.Send(owners[0], &wire.Op{Kind: wire.KindWrite, Key: []byte(key), Value: []byte("new")}, time.Second,
			func([]byte) {})
		s.RunFor(20 * time.Millisecond)
		if string(recordOf(owners[1], []byte(key)).Value) != "new" {
			t.Fatal("the write is not visible")
		}
		s.Send(owners[1], &wire.Op{Kind: wire.KindRead, Key: []byte(key)}, time.Second, func(response []byte) {
			if response != nil {
				t.Errorf("the response %q precedes the sync", response)
			}
		})
		s.RunFor(50 * time.Millisecond)
	}
}

// failProposal leaves the value "failed" on the last owner only, after "old" was chosen.
func failProposal(t *testing.T) (*sim.Cluster, []*sim.Node) {
	s := sim.AtomicCluster(t, 3, 3)
	owners, _ := s.Owners(key)
	put(t, s, owners[0], key, "old")
	s.RunFor(time.Second)
	owners[0].Disk.LimitFreeSpace(0)
	owners[1].Disk.LimitFreeSpace(0)
	if _, err := s.Change(owners[0], key, wire.Change{Value: []byte("failed")}); !errors.Is(err, wire.ErrInDoubt) {
		t.Fatal(err)
	}
	return s, owners
}

// wantAgreement lets repair spread the failed proposal, and checks that no read goes back.
func wantAgreement(t *testing.T, s *sim.Cluster, owners []*sim.Node) {
	owners[2].Slow = 20 * time.Millisecond // the leader hears from the two others
	history := []string{readAtLeader(t, s, owners[0], key)}
	owners[2].Slow = 0
	owners[0].Disk.LimitFreeSpace(1 << 40)
	owners[1].Disk.LimitFreeSpace(1 << 40)
	s.RunFor(2 * time.Minute)
	if history[0] != "old" || string(recordOf(owners[1], []byte(key)).Value) != "failed" {
		t.Fatalf("the leader has read %q, or repair has not spread the proposal", history[0])
	}
	for i := range 5 { // all stores sync
		put(t, s, owners[0], fmt.Sprint("atomic/other", i), "v")
	}
	s.RunFor(time.Second)

	for range 3 {
		value, _ := read(t, s, owners[2], key)
		history = append(history, value, readAtLeader(t, s, owners[0], key))
	}
	for i := 1; i < len(history); i++ {
		if history[i] == "old" && history[i-1] != "old" {
			t.Fatalf("a read has gone back: %q", history)
		}
	}
}

// Rule 3.
func TestCopiedRecordIsNotRead(t *testing.T) {
	testform.Slow(t)
	s, owners := failProposal(t)
	owners[0].Crash()
	owners[0].Start()
	s.RunFor(time.Second)
	wantAgreement(t, s, owners)
}

// Rule 5.
func TestFailedProposalCannotBeChosenAfterTheLeaderHasMissedIt(t *testing.T) {
	testform.Slow(t)
	s, owners := failProposal(t)
	wantAgreement(t, s, owners)
}

// Rule 4: a transaction is acknowledged, but only its leader has applied the writes.
func TestUnappliedCommitIsNotMissed(t *testing.T) {
	s, owners := sim.CommitCluster(t)
	s.MustCommit(t, owners[0], fixture.CommitWrites("old", sim.CommitA, sim.CommitB))
	s.RunFor(time.Second)
	isAcknowledged := false
	s.Send(owners[0], fixture.CommitWrites("new", sim.CommitA, sim.CommitB), time.Second, func(response []byte) {
		_, err := wire.DecodeResponse(response)
		isAcknowledged = err == nil
	})

	commitKey := cas.CommitKey(ring.PartitionOf([]byte(sim.CommitA)))
	hasCommit := func(n *sim.Node) bool { return !recordOf(n, commitKey).Deleted }
	for _, n := range owners {
		n.Degrade(sim.Slowness{Syncs: 10 * time.Millisecond})
	}
	for !hasCommit(owners[1]) || !hasCommit(owners[2]) {
		s.RunFor(10 * time.Microsecond)
	}
	s.Net.Cut(owners[0].Name, owners[1].Name)
	s.Net.Cut(owners[0].Name, owners[2].Name)
	if s.RunFor(30 * time.Millisecond); !isAcknowledged {
		t.Fatal("the transaction was not acknowledged")
	}
	owners[0].Crash()
	s.RunFor(10 * time.Millisecond)
	for range 3 {
		s.WantValue(t, owners[1], sim.CommitA, "new")
	}
}

func TestTransactionUnsettlesOnlyItsOwnKeys(t *testing.T) {
	s, owners := sim.CommitCluster(t)
	other := sim.CommitA + "other"
	put(t, s, owners[0], other, "v")
	s.MustCommit(t, owners[0], fixture.CommitWrites("1", sim.CommitA, sim.CommitB))
	s.RunFor(20 * time.Millisecond)
	if _, isSettled := read(t, s, owners[1], other); !isSettled {
		t.Error("a transaction unsettles the other keys of its partition")
	}
	if _, isSettled := read(t, s, owners[1], sim.CommitA); isSettled {
		t.Error("a key with an entry in the commit record is settled")
	}
	s.RunFor(time.Second)
	if got, isSettled := read(t, s, owners[1], sim.CommitA); got != "1" || !isSettled {
		t.Errorf("after the record was cleared: %q, settled: %v", got, isSettled)
	}
}

func TestOnlyTheLeaderExpiresAValue(t *testing.T) {
	s := sim.AtomicCluster(t, 3, 3)
	owners, _ := s.Owners(key)
	op := &wire.Op{Kind: wire.KindWrite, Key: []byte(key), Value: []byte("v"), TTL: 50}
	if _, err := s.Call(owners[0], op); err != nil {
		t.Fatal(err)
	}
	s.RunFor(20 * time.Millisecond)
	if got, isSettled := read(t, s, owners[1], key); got != "v" || !isSettled {
		t.Errorf("before the expiry: %q, settled: %v", got, isSettled)
	}
	s.RunFor(40 * time.Millisecond)
	if got, _ := read(t, s, owners[1], key); got != "" || !recordOf(owners[0], []byte(key)).Deleted {
		t.Errorf("after the expiry: %q, with the record %+v", got, recordOf(owners[0], []byte(key)))
	}
}

func TestFlushedKeyIsAbsentBeforeItsSweep(t *testing.T) {
	s := sim.AtomicCluster(t, 3, 3)
	const key = "atomic/{t}k"
	owners, _ := s.Owners(key)
	put(t, s, owners[0], key, "v")
	for _, n := range s.Nodes {
		n.BeforeWork = func(w *replica.Work) time.Duration {
			if w.Job == replica.JobSweepRecords {
				return time.Minute
			}
			return 0
		}
	}
	if _, err := s.CallRaw(owners[0], sim.Flush("atomic/{t}")); err != nil {
		t.Fatal(err)
	}
	wasSettled := false
	for range 100 {
		got, isSettled := read(t, s, owners[1], key)
		if wasSettled = wasSettled || isSettled; got != "" {
			t.Fatalf("the key has the value %q", got)
		}
		s.RunFor(5 * time.Millisecond)
	}
	if !wasSettled || !recordOf(owners[1], []byte(key)).Exists() {
		t.Errorf("settled: %v; the record: %+v", wasSettled, recordOf(owners[1], []byte(key)))
	}
}

func TestPausedPeerDelaysOnlyOneRead(t *testing.T) {
	for _, paused := range []int{1, 2} {
		s := sim.AtomicCluster(t, 3, 3)
		put(t, s, s.Nodes[0], key, "v")
		s.RunFor(time.Second)
		for range 4 {
			read(t, s, s.Nodes[0], key)
		}
		s.PauseFor(s.Nodes[paused], 10*time.Second)
		limit := 15 * time.Millisecond
		for i := range 50 {
			began := s.Net.Now()
			_, isSettled := read(t, s, s.Nodes[0], key)
			took := s.Net.Now() - began
			if took > limit || !isSettled {
				t.Fatalf("read %d took %v; settled: %v", i, took, isSettled)
			}
			if took > 5*time.Millisecond {
				limit = 5 * time.Millisecond
			}
		}
	}
}

func TestLocalDiskThatHangsDoesNotBlockARead(t *testing.T) {
	s := sim.AtomicCluster(t, 3, 3)
	owners, _ := s.Owners(key)
	put(t, s, owners[0], key, "v")
	s.RunFor(time.Second)
	owners[1].BeforeWork = func(*replica.Work) time.Duration { return time.Minute }
	if got, _ := read(t, s, owners[1], key); got != "v" {
		t.Errorf("got %q", got)
	}
}

func TestKeyThatIsNeverSettledSeldomRequestsStamps(t *testing.T) {
	testform.Slow(t)
	s, owners := failProposal(t)
	s.Until(t, "the proposal is durable", func() bool { return recordOf(owners[2], []byte(key)).Exists() })
	owners[0].Disk.LimitFreeSpace(1 << 40)
	owners[1].Disk.LimitFreeSpace(1 << 40)
	owners[0].Crash()
	owners[0].Start()
	owners[2].Slow = 20 * time.Millisecond
	s.RunFor(time.Second)
	readAtLeader(t, s, owners[0], key)
	owners[2].Slow = 0
	s.RunFor(2 * time.Minute) // all replicas have a copy

	sent := countSent(s)
	for range 200 {
		if _, isSettled := read(t, s, owners[1], key); isSettled {
			t.Fatal("a copy is settled")
		}
	}
	if n := sent[env.MsgStamps]; n == 0 || n > 12 {
		t.Errorf("200 reads have asked for stamps %d times", n)
	}
}

func TestOwnerWithANewDiskIsAvoided(t *testing.T) {
	testform.Slow(t)
	for lost := 1; lost < 3; lost++ {
		s := sim.AtomicCluster(t, 3, 3)
		owners, _ := s.Owners(key)
		put(t, s, owners[0], key, "v")
		s.RunFor(time.Second)
		owners[lost].Crash()
		owners[lost].Disk = s.NewDisk()
		owners[lost].Start()
		s.RunFor(time.Minute)
		unsettled := 0
		for range 50 {
			if _, isSettled := read(t, s, owners[0], key); !isSettled {
				unsettled++
			}
		}
		if !owners[lost].Has(key) || unsettled > 1 {
			t.Errorf("%d of 50 reads were not settled; repaired: %v", unsettled, owners[lost].Has(key))
		}
	}
}

// touched records the keys that a replica is told of.
type touched map[uint64]bool

func (r touched) Touch(key []byte)                  { r[replica.RecencyHash(key)] = true }
func (r touched) TouchHash(hash uint64)             { r[hash] = true }
func (touched) IsRecent([]byte, time.Duration) bool { return false }
func (touched) Accepted(ring.Partition, cas.At)     {}

func TestOwnersOfACacheLearnOfSettledReads(t *testing.T) {
	s := sim.CacheCluster(t)
	owners, _ := s.Owners(key)
	put(t, s, owners[0], key, "v")
	s.RunFor(time.Second)
	all := []touched{{}, {}, {}}
	for i, n := range owners {
		replica.SetRecency(n.Replica, all[i])
	}
	if _, isSettled := read(t, s, owners[2], key); !isSettled {
		t.Fatal("the key is not settled")
	}
	s.RunFor(200 * time.Millisecond)
	for i, recency := range all {
		if !recency[replica.RecencyHash([]byte(key))] {
			t.Errorf("owner %d has not learned of the read", i)
		}
	}
}
