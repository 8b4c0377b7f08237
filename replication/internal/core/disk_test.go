package core_test

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/lsm"
	"kvd/replication/internal/dynamo/gossip"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/sim"
	"kvd/replication/internal/sim/fixture"
	"kvd/replication/internal/sim/simdisk"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// fillDisks makes the disks refuse new data, and waits until all nodes know.
func fillDisks(s *sim.Cluster, nodes ...*sim.Node) {
	for _, n := range nodes {
		n.Disk.LimitFreeSpace(0)
	}
	s.RunFor(2 * time.Second)
}

func mustHold(t *testing.T, s *sim.Cluster) {
	t.Helper()
	if s.Failure != "" {
		t.Fatal(s.Failure)
	}
}

// TestDiskFaultSimulation fills and stalls disks in every seed, besides the other faults.
func TestDiskFaultSimulation(t *testing.T) {
	testform.Slow(t)
	testform.SkipRace(t, "each seed has one goroutine, and TestSimulation covers the workers")
	sim.RunSeeds(t, "exhausted", testform.Size[uint64](2, 8, 100), 4, func(c *sim.Setup) {
		c.Exhausts, c.Deletes = true, true
		if c.Keys%4 == 0 {
			sim.DrawAtomic(c)
		}
	})
}

func TestDeletingHalfMakesFullClusterWritable(t *testing.T) {
	testform.Slow(t)
	for seed := range testform.Size[uint64](1, 2, 20) {
		rng := rand.New(rand.NewPCG(seed, 0))
		s := sim.AtomicCluster(t, 3+int(seed%3), 3)
		anyNode := func() *sim.Node { return s.Nodes[rng.IntN(len(s.Nodes))] }
		for _, n := range s.Nodes {
			n.Disk.LimitFreeSpace(int64(300+rng.IntN(100)) << 10)
		}
		var keys, values []string
		for i, refused := 0, 0; refused < 20; i++ {
			key := fmt.Sprint([]string{"k", "atomic/"}[rng.IntN(2)], i)
			value := key + strings.Repeat("v", 1000+rng.IntN(8000))
			if _, err := s.Put(anyNode(), key, value, ring.Quorum, false); err != nil {
				refused++
				s.RunFor(100 * time.Millisecond)
				continue
			}
			keys, values = append(keys, key), append(values, value)
		}
		restarted := anyNode()
		restarted.Crash()
		restarted.Start()
		s.RunFor(5 * time.Second)
		if why := restarted.Core.Health().NotReady; why != "" {
			t.Fatalf("seed %d: the restarted node is not ready: %s", seed, why)
		}
		for _, i := range rng.Perm(len(keys))[:len(keys)/2] {
			if err := s.Delete(anyNode(), keys[i]); err != nil {
				t.Fatalf("seed %d: deleting %s: %v", seed, keys[i], err)
			}
			values[i] = ""
		}
		s.RunFor(2 * time.Second)
		for i, key := range keys {
			s.WantValue(t, anyNode(), key, values[i])
		}
		for _, key := range []string{"again", "atomic/again"} {
			if _, err := s.Put(anyNode(), key, strings.Repeat("v", 5000), ring.All, true); err != nil {
				t.Errorf("seed %d: writing %s afterwards: %v", seed, key, err)
			}
		}
		mustHold(t, s)
	}
}

// The values that the member has missed come first in the hints, and fill the pages of anti-entropy.
func TestFullMemberReceivesMissedDeletes(t *testing.T) {
	testform.Slow(t)
	for name, off := range map[string]env.Switches{"hints": {Trees: true}, "anti-entropy": {Hints: true}} {
		s := sim.QuietCluster(t, 3, off)
		full := s.Nodes[2]
		write := func(format string, size int) {
			for i := range 30 {
				key := fmt.Sprintf(format, i)
				if _, err := s.Put(s.Nodes[0], key, key+strings.Repeat("v", size), ring.Quorum, false); err != nil {
					t.Fatal(err)
				}
			}
		}
		write("{t}z%d", 100)
		full.Crash()
		s.RunFor(20 * time.Second)
		full.Disk.LimitFreeSpace(0)
		write("{t}a%d", 20<<10)
		for i := range 30 {
			if err := s.Delete(s.Nodes[1], fmt.Sprint("{t}z", i)); err != nil {
				t.Fatal(err)
			}
		}
		full.Start()
		s.RunFor(5 * time.Second)
		sent := s.Sent
		s.RunFor(30 * time.Second)
		if left := full.Disk.ValueBytes(); left > 0 || s.Sent-sent > 300<<10 {
			t.Errorf("%s: the member has %d bytes of values; %d bytes were sent", name, left, s.Sent-sent)
		}
		full.Disk.Space.Limit = 0
		s.RunFor(time.Minute)
		if !full.Has("{t}a0") || !full.Has("{t}a29") {
			t.Errorf("%s: the member lacks values a minute after it got more space", name)
		}
		mustHold(t, s)
	}
}

func TestRepairStopsBeforeClientWrites(t *testing.T) {
	s := sim.QuietCluster(t, 3, env.Switches{})
	low := s.Nodes[2]
	low.Crash()
	s.RunFor(20 * time.Second)
	if _, err := s.Put(s.Nodes[0], "missed", "1", ring.Quorum, false); err != nil {
		t.Fatal(err)
	}
	low.Disk.LimitFreeSpace(simdisk.ReserveBytes / 8)
	low.Start()
	s.RunFor(20 * time.Second)
	if _, err := s.Put(s.Nodes[0], "new", "2", ring.All, true); err != nil || low.Has("missed") {
		t.Errorf("a client's write: %v; repaired: %v", err, low.Has("missed"))
	}
	if a, err := s.Get(s.Nodes[0], "missed", ring.All); err != nil || len(a.Values) != 1 {
		t.Errorf("a read that needs a read repair: %+v, %v", a, err)
	}
	mustHold(t, s)
}

func TestWriteThatFullReplicasRefusedLeavesKeyReadable(t *testing.T) {
	s := sim.QuietCluster(t, 3, env.Switches{})
	if _, err := s.Put(s.Nodes[0], "k", "old", ring.All, true); err != nil {
		t.Fatal(err)
	}
	fillDisks(s, s.Nodes[1:]...)
	if _, err := s.Put(s.Nodes[0], "k", "new", ring.Quorum, false); !errors.Is(err, wire.ErrInDoubt) {
		t.Fatal(err)
	}
	for _, n := range s.Nodes {
		s.WantValue(t, n, "k", "old")
	}
}

func TestDeleteAtFullMemberCoversTheValueThatItMissed(t *testing.T) {
	s := sim.QuietCluster(t, 3, env.Switches{})
	full := s.Nodes[2]
	fillDisks(s, full)
	s.Net.Cut(s.Nodes[0].Name, full.Name) // so briefly that the connection survives
	if _, err := s.Put(s.Nodes[0], "k", "v", ring.Quorum, false); err != nil {
		t.Fatal(err)
	}
	s.Net.Heal()
	s.RunFor(20 * time.Second)
	if err := s.Delete(full, "k"); err != nil {
		t.Fatal(err)
	}
	s.WantValue(t, s.Nodes[0], "k", "")
}

func TestDeleteOfOneSiblingOnFullDisks(t *testing.T) {
	s := sim.QuietCluster(t, 3, env.Switches{})
	write := func(op wire.Op, seen wire.Response) wire.Response {
		op.Kind, op.Key, op.Level, op.HasContext, op.Context = wire.KindWrite, []byte("k"), ring.All, true, seen.Context
		a, err := s.Call(s.Nodes[0], &op)
		if err != nil {
			t.Fatal(err)
		}
		return a
	}
	absent, _ := s.Get(s.Nodes[0], "k", ring.All)
	first := write(wire.Op{Value: []byte("first"), Durability: lsm.Sync}, absent)
	write(wire.Op{Value: []byte("second"), Durability: lsm.Sync}, absent)
	fillDisks(s, s.Nodes...)
	write(wire.Op{Tombstone: true, Durability: lsm.Sync}, first)
	s.WantValue(t, s.Nodes[1], "k", "second")
}

// The new leader must store promises, the commit record, and a value that only one survivor has.
func TestLinearizableKeysOnFullDisks(t *testing.T) {
	testform.Slow(t)
	s, owners := sim.CommitCluster(t)
	const lone = "atomic/lone"
	s.MustCommit(t, owners[0], fixture.CommitWrites("value", sim.CommitA, sim.CommitB))
	fillDisks(s, owners[2])
	if _, err := s.Change(owners[0], lone, wire.Change{Value: []byte("value")}); err != nil {
		t.Fatal(err)
	}
	s.MustCommit(t, owners[0], fixture.CommitWrites("later", sim.CommitA, sim.CommitB))
	s.WantValue(t, owners[2], lone, "value")
	fillDisks(s, owners...)
	if owners[2].Has(lone) {
		t.Fatal("a full member has used its reserve while the others had room")
	}
	owners[0].Crash()
	s.RunFor(10 * time.Second)
	s.WantValue(t, owners[1], lone, "value")
	s.WantBoth(t, owners[2], "later")

	for _, c := range []struct {
		change wire.Change
		want   error
	}{
		{wire.Change{Value: []byte("v")}, lsm.ErrDiskFull},
		{wire.Change{If: wire.IfPresent, Value: []byte("a longer value")}, lsm.ErrDiskFull},
		{wire.Change{If: wire.IfValue, Have: []byte("value"), Value: []byte("less")}, nil},
		{wire.Change{If: wire.IfValue, Have: []byte("less"), Do: wire.DoDelete}, nil},
		{wire.Change{If: wire.IfAbsent, Value: []byte("v")}, lsm.ErrDiskFull},
	} {
		if _, err := s.Change(owners[1], lone, c.change); !errors.Is(err, c.want) {
			t.Errorf("%+v: %v, want %v", c.change, err, c.want)
		}
	}
	txn := fixture.CommitWrites("less", sim.CommitA, sim.CommitB)
	if _, err := s.CallRaw(owners[1], txn); !errors.Is(err, lsm.ErrDiskFull) {
		t.Errorf("a transaction without checks: %v", err)
	}
	txn.Txn.Checks = []wire.Check{{Key: []byte(sim.CommitA), If: wire.IfPresent}}
	s.MustCommit(t, owners[1], txn)
	s.WantBoth(t, owners[2], "less")
	s.MustCommit(t, owners[1], wire.NewTransact(&wire.Txn{Writes: []wire.TxnWrite{
		{Key: []byte(sim.CommitA), Delete: true}, {Key: []byte(sim.CommitB), Delete: true}}}))
	s.RunFor(2 * time.Second)
	if left := owners[1].Disk.ValueBytes() + owners[2].Disk.ValueBytes(); left > 0 {
		t.Errorf("%d bytes of values remain", left)
	}
	mustHold(t, s)
}

func TestClusterServesWithStalledMember(t *testing.T) {
	testform.Slow(t)
	s, owners := sim.CommitCluster(t)
	stalled := owners[0]
	s.MustCommit(t, stalled, fixture.CommitWrites("before", sim.CommitA, sim.CommitB))
	resume := stalled.Hang()
	if _, err := s.Put(stalled, "waiting", "v", ring.Quorum, false); !errors.Is(err, wire.ErrInDoubt) {
		t.Errorf("a write that waits for the disk: %v", err)
	}
	s.RunFor(2 * time.Second)
	waiting := len(stalled.Disk.Space.Waiting)
	for i := range 100 {
		n, value := owners[1+i%2], fmt.Sprint(i)
		if _, err := s.Put(n, "k", value, ring.Quorum, false); err != nil {
			t.Fatal(err)
		}
		s.WantValue(t, n, "k", value)
		s.MustCommit(t, n, fixture.CommitWrites(value, sim.CommitA, sim.CommitB))
		s.WantBoth(t, n, value)
		s.RunFor(200 * time.Millisecond)
	}
	if o, err := s.Change(owners[2], sim.CommitA, wire.Change{}); err != nil || o.Node == stalled.ID.Number() {
		t.Errorf("the stalled member still leads: %+v, %v", o, err)
	}
	if more := len(stalled.Disk.Space.Waiting) - waiting; more > 5 {
		t.Errorf("%d further operations wait for the disk", more)
	}
	if why := stalled.Core.Health().NotReady; !strings.Contains(why, "disk") ||
		owners[1].Core.Env.Liveness(stalled.ID) != gossip.Alive {
		t.Errorf("not ready: %q; %v", why, owners[1].Core.Env.Liveness(stalled.ID))
	}
	resume()
	s.RunFor(30 * time.Second)
	if why := stalled.Core.Health().NotReady; why != "" || !stalled.Has("k") ||
		!owners[1].Core.Env.IsResponsive(stalled.ID) {
		t.Errorf("the member has not returned: %q", why)
	}
	mustHold(t, s)
}

func TestPlanThatDoesNotFitIsRefused(t *testing.T) {
	s := sim.ChangingCluster(t, 4, 3)
	for _, n := range s.Nodes {
		n.Core.Env.Config.DataBytes = func() int64 { return 30e6 } // 10 MB to each of the others
	}
	plan := func(change ring.Change, onlyPlan bool) error {
		s.RunFor(3 * time.Second)
		text, _ := json.Marshal(change)
		_, err := s.CallRaw(s.Nodes[1], &wire.Op{Kind: wire.KindMembers, Change: text, OnlyPlan: onlyPlan})
		return err
	}
	changes := []ring.Change{{Do: ring.Remove, Node: "n4"}, {Do: ring.Drain, Node: "n4"},
		{Do: ring.Replicas, Replicas: 4}, {Do: ring.Set, Node: "n3", Weight: 100}}
	for _, space := range []int64{0, 2e6, 20e6} { // a disk without a size is like an older member
		if space > 0 {
			s.Nodes[2].Disk.LimitFreeSpace(space + simdisk.ReserveBytes/4)
		}
		for _, change := range changes {
			err := plan(change, space != 2e6)
			if space != 2e6 && err != nil || space == 2e6 && (!strings.Contains(fmt.Sprint(err), "n3 needs about") ||
				!strings.Contains(fmt.Sprint(err), "has 2.0 MB available")) {
				t.Errorf("%s with room for %d bytes: %v", change.Do, space, err)
			}
		}
	}
	s.Nodes[3].Crash()
	fillDisks(s, s.Nodes[:3]...)
	s.RunFor(20 * time.Second)
	if err := plan(ring.Change{Do: ring.Remove, Node: "n4", Dead: true}, false); err != nil {
		t.Errorf("removing a dead member while all disks are full: %v", err)
	}
}

func TestRequestPastItsDeadlineIsNotExecuted(t *testing.T) {
	s := sim.QuietCluster(t, 3, env.Switches{})
	var err error
	op := &wire.Op{Kind: wire.KindWrite, Key: []byte("k"), Value: []byte("v")}
	s.Send(s.Nodes[0], op, 0, func(response []byte) { _, err = wire.DecodeResponse(response) })
	s.RunFor(time.Second)
	if !errors.Is(err, context.DeadlineExceeded) || s.Nodes[0].Has("k") {
		t.Errorf("%v; written: %v", err, s.Nodes[0].Has("k"))
	}
}
