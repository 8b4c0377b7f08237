package core_test

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/replication/internal/cas"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/internal/sim"
	"kvd/replication/internal/sim/fixture"
	"kvd/replication/internal/sim/simdisk"
	"kvd/replication/ring"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// TestFeedSimulation adds a watcher to the simulations of all bucket types, and checks range
// queries at their end. With the build tag fewpartitions it runs many more seeds.
func TestFeedSimulation(t *testing.T) {
	testform.Slow(t)
	testform.SkipRace(t, "each seed has one goroutine, and TestSimulation covers the workers")
	seeds := testform.Size[uint64](1, 2, 4)
	if ring.Partitions < 1024 && !testing.Short() {
		seeds = 150
	}
	sim.RunSeeds(t, "watched", seeds, 8, sim.DrawWatching)
}

// watchedCluster returns three nodes with keys in a bucket, and a watcher that has a copy of them.
func watchedCluster(t *testing.T, bucket string) (*sim.Cluster, *sim.Watcher) {
	s := sim.AtomicCluster(t, 3, 3)
	if bucket == "lww" {
		mustSettle(t, s, s.ChangeMembers(s.Nodes[0], ring.Change{Do: ring.Bucket, Bucket: bucket, Rule: "lww"}))
	}
	settings := ring.Settings{ring.FeedSetting(bucket): "1h"}
	if err := s.ChangeMembers(s.Nodes[0], ring.Change{Do: ring.Configure, Settings: settings}); err != nil {
		t.Fatal(err)
	}
	s.RunFor(time.Second)
	w := s.Watch(bucket)
	for i := range 40 {
		if _, err := s.Put(s.Nodes[0], fmt.Sprint(bucket, "/", i), fmt.Sprint(i), ring.All, true); err != nil {
			t.Fatal(err)
		}
	}
	wantCopy(t, s, w, 40)
	return s, w
}

func wantCopy(t *testing.T, s *sim.Cluster, w *sim.Watcher, keys int) {
	t.Helper()
	w.CheckCopy()
	if s.Failure != "" || w.Keys() != keys {
		t.Fatalf("the copy has %d keys, want %d: %s", w.Keys(), keys, s.Failure)
	}
}

func mustSettle(t *testing.T, s *sim.Cluster, err error) {
	t.Helper()
	if err == nil {
		_, err = s.Settle(5 * time.Minute)
	}
	if err != nil {
		t.Fatal(err)
	}
}

// A hint or a repair can give the only owner a value that its successor has not streamed. A watcher
// that reads it would find it missing after the move.
func TestSyncedReadOfOnlyOwnerNeedsItsSuccessor(t *testing.T) {
	s := sim.ChangingCluster(t, 1, 1)
	old, spare := s.Nodes[0], s.AddSpare("new")
	settings := ring.Settings{ring.FeedSetting("b"): "1h"}
	mustSettle(t, s, s.ChangeMembers(old, ring.Change{Do: ring.Configure, Settings: settings}))
	var keys []string
	for i := range 200 {
		keys = append(keys, fmt.Sprint("b/", i))
		if _, err := s.Put(old, keys[i], "v", ring.All, true); err != nil {
			t.Fatal(err)
		}
	}
	spare.Slow = time.Second
	if err := s.Join(spare, old); err != nil {
		t.Fatal(err)
	}
	isCopying := func(key string) bool {
		move := old.Core.Env.Place.Move(ring.PartitionOf([]byte(key)))
		return move != nil && move.Phase == ring.Copying
	}
	s.Until(t, "a key moves", func() bool { return slices.ContainsFunc(keys, isCopying) })
	s.Net.Cut(old.Name, spare.Name)
	read := wire.Op{Kind: wire.KindRead, Key: []byte(keys[slices.IndexFunc(keys, isCopying)]), Strict: true}
	if _, err := s.Call(old, &read); err != nil {
		t.Fatal(err)
	}
	read.Synced = true
	if _, err := s.Call(old, &read); err == nil {
		t.Fatal("the read has succeeded without the successor")
	}
}

// A watcher keeps what it has read, so a power failure must not undo it, even if the write has not asked
// for a sync.
func TestSyncedReadMakesItsValueDurable(t *testing.T) {
	s := sim.ChangingCluster(t, 3, 3)
	n, key := s.Nodes[0], []byte("b/k")
	part := ring.PartitionOf(key)
	settings := ring.Settings{ring.FeedSetting("b"): "1h"}
	mustSettle(t, s, s.ChangeMembers(n, ring.Change{Do: ring.Configure, Settings: settings}))
	s.RunFor(time.Second)
	durableCopies := func() (copies int) {
		for _, n := range s.Nodes {
			copies += len(n.Disk.Durable.Object(part, key).Siblings)
		}
		return copies
	}
	// The simulator syncs the write of a client at every durability level, so this one bypasses it.
	value := version.Sibling{Dot: version.Dot{Actor: version.MakeActor(7, 1), Seq: 1}, Value: []byte("v")}
	for _, n := range s.Nodes {
		w := &replica.Work{Kind: replica.WorkMerge, Part: part, Epoch: n.Core.Env.Place.EpochOf(part), Key: key,
			Object: version.Object{}.Update(nil, value, version.KeepSiblings)}
		if n.Replica.Do(w); w.Result.Err != nil || durableCopies() != 0 {
			t.Fatalf("the write has left %d durable copies: %v", durableCopies(), w.Result.Err)
		}
	}
	a, err := s.Call(n, &wire.Op{Kind: wire.KindRead, Key: key, Level: ring.All, Strict: true, Synced: true})
	if err != nil || len(a.Values) != 1 || durableCopies() != 3 {
		t.Fatalf("the read has returned %q with %d durable copies: %v", a.Values, durableCopies(), err)
	}
}

// The other members respond from memory long before this one has read its page.
func TestWatcherHearsMemberWithSlowDisk(t *testing.T) {
	testform.Slow(t)
	s, w := watchedCluster(t, "b")
	s.Nodes[2].Slow = 1200 * time.Millisecond
	for range 5 { // each request has a random coordinator
		w.Stop()
		w = s.Watch("b")
		s.RunFor(time.Minute)
		if w.Keys() != 40 || w.MissedPages > 0 {
			t.Fatalf("the copy has %d keys, and %d pages were missed", w.Keys(), w.MissedPages)
		}
	}
}

// A transaction is acknowledged before its keys are written. Until then, only the journal entries of its
// commit record keep a watcher from becoming current without them.
func TestCurrentWatcherHasWritesOfCommitRecord(t *testing.T) {
	s, w := watchedCluster(t, "atomic")
	s.Setup.Transactions = true // the copy is then compared with commit records too
	owners, _ := s.Owners(sim.CommitA)
	keys, part := []string{sim.CommitA, sim.CommitB}, ring.PartitionOf([]byte(sim.CommitA))
	for _, n := range owners {
		n.BeforeWork = func(work *replica.Work) time.Duration {
			if record, _ := cas.RecordOf(n.Disk.Live.Object(part, cas.CommitKey(part))); record.Exists() &&
				slices.Contains(keys, string(work.Key)) {
				return time.Minute
			}
			return 0
		}
	}
	s.MustCommit(t, owners[0], fixture.CommitWrites("v", keys...))
	wantCopy(t, s, w, 42)
	if slices.ContainsFunc(owners, func(n *sim.Node) bool { return n.Has(sim.CommitA) }) {
		t.Error("the writes have been applied, so the watcher did not need the commit record")
	}
}

// The same holds for an intent whose transaction has been acknowledged in another partition.
func TestCurrentWatcherHasWritesOfIntent(t *testing.T) {
	s, w := watchedCluster(t, "atomic")
	s.Loses = func(_, _ *sim.Node, message []byte) bool {
		m := must(env.DecodeMessage(message))
		step := sim.StepOf(&m)
		return step != nil && step.Kind == wire.Commit
	}
	s.Setup.Transactions = true
	s.MustCommit(t, s.Nodes[0], fixture.CommitWrites("v", s.KeyLedBy(s.Nodes[0]), s.KeyLedBy(s.Nodes[1])))
	wantCopy(t, s, w, 42)
}

// replaceAllNodes moves all data to three new nodes, one after the other.
func replaceAllNodes(t *testing.T, s *sim.Cluster) {
	for i, old := range s.Nodes[:3] {
		spare := s.AddSpare(fmt.Sprint("new", i))
		mustSettle(t, s, s.Join(spare, old))
		mustSettle(t, s, s.ChangeMembers(spare, ring.Change{Do: ring.Remove, Node: old.ID}))
	}
}

func TestWatcherThatKeepsUpGetsNoResetFromMoves(t *testing.T) {
	testform.Slow(t)
	for _, bucket := range []string{"b", "atomic"} {
		t.Run(bucket, func(t *testing.T) {
			s, w := watchedCluster(t, bucket)
			events := s.Counters["watcher events"]
			spare := s.AddSpare("new")
			mustSettle(t, s, s.Join(spare, s.Nodes[0]))
			mustSettle(t, s, s.ChangeMembers(spare, ring.Change{Do: ring.Remove, Node: s.Nodes[0].ID}))
			wantCopy(t, s, w, 40)
			if repeated := s.Counters["watcher events"] - events; repeated > 0 {
				t.Errorf("the moves have repeated %d events", repeated)
			}
			s.ReplaceDisk(s.Nodes[1])
			s.RunFor(30 * time.Second)
			wantCopy(t, s, w, 40)
			if w.Resets != 0 {
				t.Errorf("%d partitions were reset", w.Resets)
			}
		})
	}
}

func TestWatcherThatLagsGetsOneResetFromRemovals(t *testing.T) {
	testform.Slow(t)
	s, w := watchedCluster(t, "b")
	w.Lag = 20 * time.Second
	s.RunFor(5 * time.Second)
	replaceAllNodes(t, s)
	w.Lag = 0
	wantCopy(t, s, w, 40)
	if resets := s.Counters["watcher resets"] - 1; resets != 1 {
		t.Errorf("%d resets of %d partitions", resets, w.Resets)
	}
}

func TestWatcherGetsNoResetFromMemberThatWasDownAtItsStart(t *testing.T) {
	s, w := watchedCluster(t, "b")
	w.Stop()
	s.Nodes[2].Crash()
	w = s.Watch("b")
	wantCopy(t, s, w, 40)
	s.Nodes[2].Start()
	s.RunFor(10 * time.Second)
	wantCopy(t, s, w, 40)
	if w.Resets != 0 {
		t.Errorf("%d partitions were reset", w.Resets)
	}
}

// Only the journals of disks that are gone by now have the deletion.
func TestWatcherNoticesDeletionPurgedWhileItSlept(t *testing.T) {
	testform.Slow(t)
	if ring.Partitions == 1024 {
		t.Skip("it needs the build tag fewpartitions to run in reasonable time")
	}
	replaceAllDisks := func(_ *testing.T, s *sim.Cluster) {
		for _, n := range s.Nodes {
			s.ReplaceDisk(n)
			s.RunFor(30 * time.Second)
		}
	}
	for name, replace := range map[string]func(*testing.T, *sim.Cluster){
		"nodes": replaceAllNodes, "disks": replaceAllDisks} {
		for _, bucket := range []string{"b", "atomic"} {
			t.Run(name+" "+bucket, func(t *testing.T) {
				s, w := watchedCluster(t, bucket)
				w.IsAsleep = true
				s.RunFor(5 * time.Second)
				if err := s.Delete(s.Nodes[0], bucket+"/7"); err != nil {
					t.Fatal(err)
				}
				for _, n := range s.Nodes {
					s.Until(t, "the purge", func() bool {
						s.RunFor(100 * time.Millisecond)
						return !n.Has(bucket + "/7")
					})
				}
				replace(t, s)
				wantCopy(t, s, w, 39)
			})
		}
	}
}

// The receiver of a stream records only a marker. If the source could lose a streamed write in a
// crash, no journal would have its key.
func TestStreamSendsOnlyDurableWrites(t *testing.T) {
	testform.Slow(t)
	for _, bucket := range []string{"b", "atomic"} {
		s, _ := watchedCluster(t, bucket)
		n := s.Nodes[0]
		part := ring.PartitionOf([]byte(bucket + "/1"))
		step := replica.StreamStep{Selection: replica.Selection{Flags: replica.WithRecords}, Root: replica.UnknownRoot}
		w := replica.ReadMissing(part, step, nil, nil, 1<<20, nil)
		w.Epoch = n.Core.Env.Place.EpochOf(part)
		if needsSync := n.Replica.Do(w); !needsSync || !w.AwaitsSync() || len(w.Result.Entries) == 0 {
			t.Errorf("a page of %d objects of %s does not await a sync", len(w.Result.Entries), bucket)
		}
	}
}

func TestWatcherIsResetByRevertedCluster(t *testing.T) {
	testform.Slow(t)
	s, w := watchedCluster(t, "b")
	w.ExpectsReverts = true
	var images []simdisk.Image
	for _, n := range s.Nodes {
		images = append(images, n.Snapshot())
	}
	if _, err := s.Put(s.Nodes[0], "b/new", "v", ring.All, true); err != nil {
		t.Fatal(err)
	}
	wantCopy(t, s, w, 41)
	w.IsAsleep = true
	s.RunFor(5 * time.Second)
	for i, n := range s.Nodes {
		n.Revert(images[i])
	}
	for _, n := range s.Nodes {
		n.Start()
	}
	wantCopy(t, s, w, 40)
}

// Once the node has been removed, only the topology knows that it has not handed over its data.
func TestWatcherIsResetByLossWhileItSlept(t *testing.T) {
	testform.Slow(t)
	for _, isDead := range []bool{true, false} {
		s := sim.ChangingCluster(t, 3, 1)
		first, lost := s.Nodes[0], s.Nodes[2]
		settings := ring.Settings{ring.FeedSetting("b"): "1h"}
		mustSettle(t, s, s.ChangeMembers(first, ring.Change{Do: ring.Configure, Settings: settings}))
		w := s.Watch("b")
		wantCopy(t, s, w, 0)
		w.IsAsleep = true
		if isDead {
			lost.Crash()
		} else {
			s.ReplaceDisk(lost)
		}
		s.RunFor(30 * time.Second)
		mustSettle(t, s, s.ChangeMembers(first,
			ring.Change{Do: ring.Remove, Node: lost.ID, Dead: isDead, AcceptLoss: isDead}))
		wantCopy(t, s, w, 0)
		if w.Resets < ring.Partitions {
			t.Errorf("dead %v: %d partitions were reset", isDead, w.Resets)
		}
	}
}
