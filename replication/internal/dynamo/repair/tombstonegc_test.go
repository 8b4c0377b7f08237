package repair_test

import (
	"bytes"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/replication/internal/dynamo/repair"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/member/replica"
	"kvd/replication/internal/sim"
	"kvd/replication/internal/sim/simdisk"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

func TestTombstonesAreCollected(t *testing.T) {
	testform.Slow(t)
	sim.CheckNecessary(t, env.Switches{Collect: true}, func(off env.Switches) error {
		s := sim.QuietCluster(t, 3, off)
		if _, err := s.Put(s.Nodes[0], "k", "v", ring.All, false); err != nil {
			return err
		}
		if _, err := s.Call(s.Nodes[0], &wire.Op{Kind: wire.KindWrite, Key: []byte("k"), Tombstone: true,
			Level: ring.All}); err != nil {
			return err
		}
		s.RunFor(4 * time.Minute)
		for _, n := range s.Nodes {
			if n.Has("k") {
				return fmt.Errorf("%s still has the tombstone", n.ID)
			}
		}
		return nil
	})
}

// With the full grace period, the tombstones of evicted keys filled the disk of a busy cache.
func TestTombstonesOfACacheHaveAShortGracePeriod(t *testing.T) {
	s := sim.CacheCluster(t)
	grace := s.Nodes[0].Core.Env.Config.CollectGrace
	isKept := func(key string, d time.Duration) bool {
		mustPut(t, s, key)
		mustDelete(t, s, key)
		s.RunFor(d)
		return isStored(s, key)
	}
	if !isKept("atomic/a", grace/10) {
		t.Error("a tombstone is purged before every scan that has missed it has ended")
	}
	if isKept("atomic/b", grace/2) {
		t.Error("the tombstone of a cache is kept")
	}
	if !isKept("other/k", grace/2) {
		t.Error("the tombstone of another bucket is purged within the grace period")
	}
	if err := s.ChangeMembers(s.Nodes[0], ring.Change{Do: ring.Pause}); err != nil {
		t.Fatal(err)
	}
	s.RunFor(5 * time.Second) // until all members know
	if !isKept("atomic/c", grace/2) {
		t.Error("a tombstone is purged early while checkpoints may be taken")
	}
}

// A late copy of an earlier tombstone was stored after a purge. The late Accept that followed it then
// met a record, so its purge generation was not checked, and the deleted value returned.
func TestLateTombstoneDoesNotAdmitALateValue(t *testing.T) {
	s, key := sim.AtomicCluster(t, 3, 3), "atomic/k"
	owners, _ := s.Owners(key)
	leader, late, part := owners[0], owners[2], ring.PartitionOf([]byte(key))
	put := func() { mustPut(t, s, key) }
	put()
	mustDelete(t, s, key)
	tombstone := leader.Disk.Live.Object(part, []byte(key))
	deliverCopy := withhold(s, late, func() {
		leader.Do(func(c *sim.Core) {
			c.Env.Send(late.ID, env.ClassBulk, &env.Message{Kind: env.MsgCopies, Part: part,
				Entries: []replica.Entry{{Part: part, Key: []byte(key), Object: tombstone.AppendTo(nil)}}})
		})
	})
	deliverAccept := withhold(s, late, put)
	mustDelete(t, s, key)
	s.Until(t, "the purge", func() bool { return !isStored(s, key) })
	deliverCopy()
	s.RunFor(5 * time.Millisecond)
	deliverAccept()
	s.RunFor(10 * time.Second)
	if got, err := s.Scan(owners[1], key, ring.All, 0, true); len(got) > 0 || err != nil {
		t.Errorf("a scan returns %q, %v", got, err)
	}
}

// An owner that has missed a purge has an earlier generation, with which the others reject its tombstone.
func TestTombstoneIsCollectedAfterALostPurge(t *testing.T) {
	s, key := sim.AtomicCluster(t, 3, 3), "atomic/k"
	owners, _ := s.Owners(key)
	mustPut(t, s, key)
	mustDelete(t, s, key)
	s.Until(t, "the first purge", func() bool { return !owners[0].Has(key) })
	if withhold(s, owners[2], func() {}); !owners[2].Has(key) {
		t.Fatal("the purge was not lost")
	}
	s.Until(t, "the second purge", func() bool { return !isStored(s, key) })
}

// The grace period of a cache outlasts a scan only if that uses no page after its deadline.
func TestStoppedCoordinatorUsesNoPageAfterTheDeadline(t *testing.T) {
	s := sim.QuietCluster(t, 3, env.Switches{})
	n, last := s.Nodes[0], s.Nodes[2]
	var response []byte
	deliverRequest := withhold(s, last, func() {
		op := &wire.Op{Kind: wire.KindPage, Level: ring.All}
		s.Send(n, op, time.Second, func(b []byte) { response = bytes.Clone(b) })
		s.RunFor(10 * time.Millisecond)
	})
	deliverPage := withhold(s, n, func() {
		deliverRequest()
		s.RunFor(10 * time.Millisecond)
	})
	n.Paused = true
	s.RunFor(2 * time.Second)
	n.Paused = false
	deliverPage() // before the overdue timer
	n.Resume()
	s.Until(t, "the response", func() bool { return response != nil })
	if _, err := wire.DecodeResponse(response); err == nil {
		t.Error("the scan has succeeded")
	}
}

// withhold keeps from n the events that arrive during do and shortly after it.
func withhold(s *sim.Cluster, n *sim.Node, do func()) (deliver func()) {
	n.Paused = true
	do()
	s.RunFor(2 * time.Millisecond)
	held := n.Held
	n.Held = nil
	n.Resume()
	return func() {
		for _, event := range held {
			event()
		}
	}
}

func mustPut(t *testing.T, s *sim.Cluster, key string) {
	t.Helper()
	owners, _ := s.Owners(key)
	if _, err := s.Put(owners[0], key, "v", ring.Quorum, false); err != nil {
		t.Fatal(err)
	}
}

func mustDelete(t *testing.T, s *sim.Cluster, key string) {
	t.Helper()
	owners, _ := s.Owners(key)
	if err := s.Delete(owners[0], key); err != nil {
		t.Fatal(err)
	}
}

func isStored(s *sim.Cluster, key string) bool {
	return slices.ContainsFunc(s.Nodes, func(n *sim.Node) bool { return n.Has(key) })
}

// A tombstone is kept while a node that may store the deleted value is down.
func TestTombstonesAreKeptWhileANodeIsDown(t *testing.T) {
	testform.Slow(t)
	s := sim.QuietCluster(t, 3, env.Switches{})
	if _, err := s.Put(s.Nodes[0], "k", "v", ring.All, false); err != nil {
		t.Fatal(err)
	}
	s.Nodes[2].Crash()
	s.RunFor(20 * time.Second)
	if _, err := s.Call(s.Nodes[0], &wire.Op{Kind: wire.KindWrite, Key: []byte("k"), Tombstone: true}); err != nil {
		t.Fatal(err)
	}
	s.RunFor(5 * time.Minute)
	if !s.Nodes[0].Has("k") || !s.Nodes[1].Has("k") {
		t.Fatal("the tombstone is gone although a node that has the value is down")
	}
	s.Nodes[2].Start()
	s.RunFor(10 * time.Second)
	if v, err := s.Get(s.Nodes[2], "k", ring.One); err != nil || len(v.Values) != 0 {
		t.Errorf("the deleted value is back: %q, %v", v.Values, err)
	}
}

// A tombstone is kept while a fallback replica has a hint with the deleted value, because a late
// handoff must find the tombstone.
func TestTombstonesAreKeptWhileHintsArePending(t *testing.T) {
	testform.Slow(t)
	s := sim.QuietCluster(t, 4, env.Switches{Trees: true})
	owners, others := s.Owners("k")
	owners[2].Crash()
	s.RunFor(20 * time.Second)
	if _, err := s.Put(owners[0], "k", "v", ring.Quorum, false); err != nil {
		t.Fatal(err)
	}
	if !others[0].Has("k") {
		t.Fatal("the fallback replica does not have the key")
	}
	s.Net.Cut(others[0].Name, owners[2].Name)
	owners[2].Start()
	s.RunFor(5 * time.Second)
	if _, err := s.Call(owners[0], &wire.Op{Kind: wire.KindWrite, Key: []byte("k"), Tombstone: true,
		Level: ring.All}); err != nil {
		t.Fatal(err)
	}
	s.RunFor(4 * time.Minute)
	for _, n := range owners {
		if !n.Has("k") {
			t.Errorf("%s has purged the tombstone while %s stores the value", n.ID, others[0].ID)
		}
	}
	s.HealNetwork()
	s.RunFor(20 * time.Second)
	if v, err := s.Get(owners[2], "k", ring.One); err != nil || len(v.Values) != 0 {
		t.Errorf("the deleted value is back: %q, %v", v.Values, err)
	}
	s.RunFor(4 * time.Minute)
	for _, n := range s.Nodes {
		if n.Has("k") {
			t.Errorf("%s still has something of a key that was deleted long ago", n.ID)
		}
	}
}

// Tombstones are purged under client load, pauses, slow disks, and lost, duplicated and reordered
// messages, and no deleted value is resurrected. With one round of confirmation instead of two,
// some are.
func TestTombstonesAreCollectedDuringFaults(t *testing.T) {
	testform.Slow(t)
	t.Parallel()
	began, first, seeds := time.Now(), uint64(1), testform.Size[uint64](2, 4, 40)
	if *sim.Budget > 0 {
		first, seeds = uint64(began.UnixNano()), 1<<62
	}
	run, collected := 0, uint64(0)
	for seed := first; seed < first+seeds; seed++ {
		if *sim.Budget > 0 && time.Since(began) > *sim.Budget {
			break
		}
		s := sim.New(t, seed, func(c *sim.Setup) {
			c.Deletes, c.Length, c.Keys, c.Slow = true, 3*time.Minute, 400, true
			c.Wipes, c.Cuts, c.OneWay, c.FullDisks = false, false, false, false
			c.Pauses, c.Crashes = seed%2 == 0, seed%8 == 0 // long outages stop the collection
			c.Late = 19 * time.Second                      // less than the grace period
		})
		s.Net.After(s.Setup.Length, func() {
			for _, n := range s.Nodes {
				if n.Up {
					collected += n.Core.Counts.Collected
				}
			}
		})
		s.Run()
		if s.Failure != "" {
			t.Fatalf("seed %d: %s\n%v", seed, s.Failure, s)
		}
		run++
	}
	if collected == 0 {
		t.Error("no tombstone was purged under load")
	}
	t.Logf("%d tombstones purged in %d simulations", collected, run)
}

// withoutTombstoneIndex converts the disk to the format of the first release, which had no
// tombstone index and no stored trees.
func withoutTombstoneIndex(d *simdisk.Disk) {
	listed := func(w simdisk.Pair) bool {
		return w.Key[0] == replica.TombstonePrefix || bytes.Equal(w.Key, replica.TreeStateKey)
	}
	d.Live = slices.DeleteFunc(d.Live, listed)
	d.Durable = slices.DeleteFunc(d.Durable, listed)
}

// Tombstones in data without a tombstone index are purged too. A value that was written while the
// index was not maintained is kept.
func TestTombstonesOfOldDataAreCollected(t *testing.T) {
	s := sim.QuietCluster(t, 3, env.Switches{})
	for i := range 40 {
		op := wire.Op{Kind: wire.KindWrite, Key: fmt.Append(nil, "k", i), Tombstone: true, Level: ring.All}
		if _, err := s.Call(s.Nodes[0], &op); err != nil {
			t.Fatal(err)
		}
	}
	if _, err := s.Put(s.Nodes[0], "kept", "v", ring.All, true); err != nil {
		t.Fatal(err)
	}
	for _, n := range s.Nodes {
		n.Crash()
		withoutTombstoneIndex(n.Disk)
		stale := simdisk.Pair{Key: replica.TombstoneKey(ring.PartitionOf([]byte("kept")), []byte("kept"))}
		n.Disk.Live.Apply(stale)
		n.Disk.Durable.Apply(stale)
	}
	for _, n := range s.Nodes {
		n.Start()
	}
	s.RunFor(2 * time.Minute)
	for _, n := range s.Nodes {
		for i := range 40 {
			if key := fmt.Sprint("k", i); n.Has(key) {
				t.Errorf("%s still has the tombstone of %s", n.ID, key)
			}
		}
		if !n.Has("kept") {
			t.Errorf("%s has lost a value", n.ID)
		}
	}
	first, _ := s.Owners("kept")
	if _, listed := first[0].Disk.Live.Find(replica.TombstoneKey(ring.PartitionOf([]byte("kept")),
		[]byte("kept"))); listed {
		t.Error("a key with a value is still listed as deleted")
	}
}

// A confirmation request must fit in one message, even if all tombstones have keys of the maximum
// length.
func TestTombstoneRequestsWithLongKeysFitAMessage(t *testing.T) {
	testform.Slow(t)
	s := sim.QuietCluster(t, 3, env.Switches{})
	long := strings.Repeat("k", wire.MaxObjectKeyBytes-20)
	const keys = 40
	for i := range keys {
		op := wire.Op{Kind: wire.KindWrite, Key: fmt.Append(nil, "{same}", i, long), Tombstone: true, Level: ring.All}
		if _, err := s.Call(s.Nodes[0], &op); err != nil {
			t.Fatal(err)
		}
	}
	owners, _ := s.Owners("{same}")
	scan := &replica.TombstoneScan{Limit: repair.MaxCollectPage}
	w := replica.ScanTombstones(scan, nil)
	owners[0].Replica.Do(w)
	if n := env.EntriesBytes(w.Result.Entries); n == 0 || n > replica.PageBytes || scan.From == nil {
		t.Errorf("a request of %d bytes, continued from %.5x", n, scan.From)
	}
	s.RunFor(2 * time.Minute)
	for i := range keys {
		if s.Nodes[0].Has(fmt.Sprint("{same}", i, long)) {
			t.Fatalf("the tombstone of key %d is left", i)
		}
	}
}

// The new owner of a moving partition has missed a delete. If the owners purged the tombstone
// during the move, the new owner would resurrect the value.
func TestNoTombstoneIsPurgedDuringMove(t *testing.T) {
	e := sim.NewPartitionMove(t, 3, 10)
	e.StartCopying()
	e.Until(20*time.Second, "the new owner has the data", e.IsStreamed)
	deletes := e.OtherOwners[0]
	e.Net.Cut(deletes.Name, e.NewOwner.Name)
	if _, err := e.Call(deletes, &wire.Op{Kind: wire.KindWrite, Key: []byte(e.Key(1)), Tombstone: true,
		Level: ring.Quorum}); err != nil {
		t.Fatal(err)
	}
	e.RunFor(20 * time.Millisecond)
	deletes.Crash() // before it has stored a hint
	e.Net.Heal()
	deletes.Start()
	e.RunFor(2 * time.Minute)
	finishMove(e)
	e.RunFor(time.Minute)
	if a, err := e.Get(e.OtherOwners[1], e.Key(1), ring.All); err != nil || len(a.Values) > 0 {
		t.Errorf("a deleted key has come back: %q, %v", a.Values, err)
	}
}

// A node that has become the first owner of a partition crashes before it has indexed the
// tombstones. It must index them after the restart, although it reuses its trees, or they are never
// purged.
func TestTombstonesAreIndexedAfterCrash(t *testing.T) {
	e := sim.NewPartitionMove(t, 3, 10)
	next := e.OtherOwners[1]
	if _, err := e.Call(next, &wire.Op{Kind: wire.KindWrite, Key: []byte(e.Key(1)), Tombstone: true,
		Level: ring.All}); err != nil {
		t.Fatal(err)
	}
	e.Decide(t, func(part ring.Partition, o *ring.Ownership) {
		if part == e.Part {
			o.From = []ring.NodeID{next.ID, e.OtherOwners[0].ID, e.OldOwner.ID}
		}
	})
	next.Do(func(c *sim.Core) {
		if err := c.Topology.Manager.ApplyTopology(e.Value()); err != nil {
			t.Error(err)
		}
		for _, f := range c.Env.Effects {
			if f.Kind == env.EffectWork && f.Work.Job == replica.JobApplyTopology {
				next.Replica.Do(f.Work)
			}
		}
		c.Env.Effects = nil // the indexing is still queued
	})
	next.Disk.DurableTo(next.Disk.Mark())
	next.Crash()
	next.Start()
	e.Until(time.Minute, "the tombstone is indexed", func() bool {
		listed, _ := replica.HasKey(next.Disk, replica.TombstoneKey(e.Part, []byte(e.Key(1))))
		return listed
	})
}

// If a full disk prevents indexing the tombstones, the node must retry, or they are never purged.
func TestTombstoneIndexingIsRetriedAfterFullDisk(t *testing.T) {
	e := sim.NewPartitionMove(t, 3, 10)
	next := e.OtherOwners[1]
	if _, err := e.Call(next, &wire.Op{Kind: wire.KindWrite, Key: []byte(e.Key(1)), Tombstone: true,
		Level: ring.All}); err != nil {
		t.Fatal(err)
	}
	next.Disk.Full = true
	e.Change(t, func(part ring.Partition, o *ring.Ownership) {
		if part == e.Part {
			o.From = []ring.NodeID{next.ID, e.OtherOwners[0].ID, e.OldOwner.ID}
		}
	})
	e.RunFor(3 * time.Second)
	next.Disk.Full = false
	e.Until(time.Minute, "the tombstone is indexed", func() bool {
		listed, _ := replica.HasKey(next.Disk, replica.TombstoneKey(e.Part, []byte(e.Key(1))))
		return listed
	})
}
