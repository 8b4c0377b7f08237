package repair_test

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/lsm"
	"kvd/replication/internal/member/replica"
	"kvd/replication/internal/member/topology"
	"kvd/replication/internal/sim"
	"kvd/replication/ring"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// copiedMove returns a move whose partition has been copied to the new owner.
func copiedMove(t *testing.T, keys, valueBytes int) *sim.PartitionMove {
	e := sim.NewPartitionMove(t, keys, valueBytes)
	e.StartCopying()
	e.Until(20*time.Second, "the new owner has the data", e.IsStreamed)
	return e
}

func hasDropped(e *sim.PartitionMove, n *sim.Node) bool {
	return topology.Inspect(n.Core.Topology).HasDropped(e.Part)
}

// Data that only the previous owner has reaches the owners before it deletes the partition. Objects
// with pending hints are kept until the hints are delivered.
func TestPreviousOwnerDeletesOnlyReplicatedData(t *testing.T) {
	e := copiedMove(t, 300, 3000)
	late := version.Object{}.Update(nil, version.Sibling{Value: []byte("late"), Stamp: 1,
		Dot: version.Dot{Actor: version.MakeActor(9, 1), Seq: 1}}, version.KeepSiblings)
	hinted := late.Update(nil, version.Sibling{Value: []byte("owed"), Stamp: 2,
		Dot: version.Dot{Actor: version.MakeActor(9, 1), Seq: 2}}, version.KeepSiblings)
	unreachable := e.OtherOwners[1]
	for _, w := range []*replica.Work{{Key: []byte(e.Key(1000)), Object: late},
		{Key: []byte(e.Key(1001)), Object: hinted, Targets: []uint32{unreachable.ID.Number()}}} {
		w.Kind, w.Part, w.Epoch = replica.WorkMerge, e.Part, e.Place.EpochOf(e.Part)
		if e.OldOwner.Replica.Do(w); w.Result.Err != nil {
			t.Fatal(w.Result.Err)
		}
	}
	objects := e.Holds(e.OldOwner)
	unreachable.Crash()
	finishMove(e)
	e.Until(20*time.Second, "the partition is deleted", func() bool { return hasDropped(e, e.OldOwner) })
	if left := e.Holds(e.OldOwner); len(left) != 1 || left[e.Key(1001)].Clock == nil {
		t.Errorf("the previous owner still has %d objects", len(left))
	}
	for _, n := range []*sim.Node{e.OtherOwners[0], e.NewOwner} {
		hasAll(e, n, objects)
	}
	// After a restart, objects with pending hints must still be deleted once they are handed off,
	// even if the move has ended by then.
	e.OldOwner.Crash()
	if e.OldOwner.Start(); replica.Inspect(e.OldOwner.Replica).Retains(e.Part) {
		t.Error("after a restart, the node considers the partition not yet deleted")
	}
	unreachable.Start()
	e.Until(time.Minute, "the hints are delivered", func() bool { return len(e.Holds(e.OldOwner)) == 0 })
	e.RunFor(10 * time.Second) // anti-entropy repairs the rest
	hasAll(e, unreachable, objects)
	if e.OldOwner.Replica.Root(e.Part) != replica.UnknownRoot {
		t.Error("the previous owner still has a Merkle tree")
	}
}

// A node that has deleted a partition without pending hints must remember that after a restart.
// Otherwise it never deletes objects that it later stores as a fallback replica.
func TestPartitionDeletionIsRememberedAfterRestart(t *testing.T) {
	for _, keys := range []int{0, 100} {
		e := copiedMove(t, keys, 10)
		finishMove(e)
		e.Until(20*time.Second, "the partition is deleted", func() bool { return hasDropped(e, e.OldOwner) })
		e.OldOwner.Crash()
		if e.OldOwner.Start(); replica.Inspect(e.OldOwner.Replica).Retains(e.Part) {
			t.Errorf("%d objects: the node considers the partition not yet deleted", keys)
		}
	}
}

// A node that has deleted a partition and owns it again must not reissue a dot.
func TestReturningOwnerRaisesIncarnation(t *testing.T) {
	e := copiedMove(t, 100, 10)
	finishMove(e)
	e.Until(20*time.Second, "the partition is deleted", func() bool { return hasDropped(e, e.OldOwner) })
	e.Phase(func(o *ring.Ownership) { o.Left = nil })
	e.NewOwner, e.OldOwner = e.OldOwner, e.NewOwner
	e.StartCopying()
	e.Until(20*time.Second, "the returning owner has the data", e.IsStreamed)
	finishMove(e)
	if _, err := e.Put(e.NewOwner, e.Key(1), "again", ring.All, true); err != nil {
		t.Fatal(err)
	}
	late := replica.DropPartition(e.Part, nil, nil)
	late.Epoch = e.Place.EpochOf(e.Part) - 1
	if e.NewOwner.Replica.Do(late); late.Result.Err != replica.ErrStale || !e.NewOwner.Has(e.Key(1)) {
		t.Errorf("stale work deleted the reacquired partition: %v", late.Result.Err)
	}
	if e.NewOwner.Replica.Incarnation() == replica.Inspect(e.NewOwner.Replica).FirstIncarnation() {
		t.Error("the node still uses the incarnation in which it deleted the partition")
	}
	if e.Failure != "" {
		t.Error(e.Failure)
	}
}

// A node with pending hints in a partition deletes the other objects in small steps, and resumes
// after a crash.
func TestPartitionDeletionResumesAfterCrash(t *testing.T) {
	testform.Slow(t)
	t.Parallel()
	e := copiedMove(t, 3000, 10)
	unreachable := e.OtherOwners[1]
	unreachable.Crash()
	hinted := version.Object{}.Update(nil, version.Sibling{Value: []byte("owed"), Stamp: 1,
		Dot: version.Dot{Actor: version.MakeActor(9, 1), Seq: 1}}, version.KeepSiblings)
	w := &replica.Work{Kind: replica.WorkMerge, Part: e.Part, Epoch: e.Place.EpochOf(e.Part), Key: []byte("owed"),
		Object: hinted, Targets: []uint32{unreachable.ID.Number()}}
	if e.OldOwner.Replica.Do(w); w.Result.Err != nil {
		t.Fatal(w.Result.Err)
	}
	e.OldOwner.Disk.DurableTo(e.OldOwner.Disk.Mark())
	e.OldOwner.Slow = 300 * time.Millisecond
	finishMove(e)
	e.Until(20*time.Second, "the previous owner starts deleting", func() bool {
		return len(e.Holds(e.OldOwner)) < 3000
	})
	e.OldOwner.Crash()
	e.RunFor(time.Second)
	e.OldOwner.Start()
	if n := len(e.Holds(e.OldOwner)); n <= 1 || n >= 3000 {
		t.Fatalf("the crash did not interrupt the deletion: %d objects are left", n)
	}
	e.Until(time.Minute, "the partition is deleted", func() bool { return hasDropped(e, e.OldOwner) })
	if left := e.Holds(e.OldOwner); len(left) != 1 || left["owed"].Clock == nil {
		t.Errorf("%d objects are left", len(left))
	}
}

// A Merkle tree that is built between two attempts to delete a partition must not outlive the
// objects. If the node owned the partition again, its peers would assume that it has them.
func TestNoTreeOutlivesItsPartition(t *testing.T) {
	e := copiedMove(t, 100, 10)
	finishMove(e)
	e.OldOwner.Disk.Full = true
	e.Until(20*time.Second, "the previous owner fails to delete the partition", func() bool {
		return replica.Inspect(e.OldOwner.Replica).DroppedEpoch(e.Part) != 0
	})
	if err := replica.Inspect(e.OldOwner.Replica).BuildTree(e.Part); err != nil {
		t.Fatal(err)
	}
	e.OldOwner.Disk.Full = false
	e.Until(20*time.Second, "the partition is deleted", func() bool { return hasDropped(e, e.OldOwner) })
	if root := e.OldOwner.Replica.Root(e.Part); root != replica.UnknownRoot && root != 0 {
		t.Errorf("the node has deleted all %d objects but kept their tree", 100-len(e.Holds(e.OldOwner)))
	}
}

// Owners pull from the previous owner only if its data differs from what they had when it stopped
// being an owner. Later writes must not cause a pull.
func TestInSyncOwnersDoNotPullFromPreviousOwner(t *testing.T) {
	e := copiedMove(t, 200, 1000)
	e.RunFor(5 * time.Second) // the new owner builds its tree
	owners := []*sim.Node{e.OtherOwners[0], e.OtherOwners[1], e.NewOwner}
	pulled := func() (n uint64) {
		for _, owner := range owners {
			n += owner.Core.Counts.Pulled
		}
		return n
	}
	before := pulled()
	e.OldOwner.Slow = 500 * time.Millisecond // it responds only after it has stored the new topology
	finishMove(e)
	if _, err := e.Put(e.NewOwner, e.Key(1), "later", ring.All, true); err != nil {
		t.Fatal(err)
	}
	for _, owner := range owners {
		if owner.Core.Topology.Reports.HasStreamed(e.Part, e.OldOwner.ID) {
			t.Fatal("the write came too late")
		}
	}
	e.Until(20*time.Second, "the partition is deleted", func() bool { return hasDropped(e, e.OldOwner) })
	if n := pulled() - before; n > 0 {
		t.Errorf("%d objects were sent unnecessarily", n)
	}
}

// TestMoveLosesNothing moves a partition away and back under writes, message loss and crashes. At
// the end its owners have every acknowledged write, and no other node has any of its data.
func TestMoveLosesNothing(t *testing.T) {
	testform.Slow(t)
	t.Parallel()
	first, seeds := uint64(0), testform.Size[uint64](1, 3, 6)
	began := time.Now()
	if *sim.Budget > 0 {
		first, seeds = uint64(began.UnixNano()), 1<<62
	}
	for seed := first; seed < first+seeds; seed++ {
		if *sim.Budget > 0 && time.Since(began) > *sim.Budget {
			t.Logf("%d moves there and back", seed-first)
			break
		}
		e := sim.NewPartitionMove(t, 0, 0)
		rng := rand.New(rand.NewPCG(seed, 0))
		e.Net.Faults.Loss = float64(seed%3) * 0.03
		stop, acked := false, 0
		var write func()
		write = func() {
			if stop {
				return
			}
			op := &wire.Op{Kind: wire.KindWrite, Key: []byte(e.Key(rng.IntN(30))), Level: ring.Quorum,
				Durability: lsm.Sync, Value: fmt.Append(nil, seed, e.Calls), Tombstone: rng.IntN(8) == 0}
			if op.Tombstone {
				op.Value = nil
			}
			token := uint64(0)
			token = e.Send(e.Nodes[rng.IntN(4)], op, time.Second, func(response []byte) {
				if _, err := wire.DecodeResponse(response); response != nil && err == nil {
					acked++
					e.Checker.Tokens[token][0].Acked = true
				}
				e.Net.After(time.Duration(rng.IntN(40))*time.Millisecond, write)
			})
		}
		for range 4 {
			write()
		}
		crash := func() {
			victim := e.Nodes[rng.IntN(4)]
			victim.Crash()
			e.RunFor(time.Duration(rng.IntN(2000)) * time.Millisecond)
			victim.Start()
			e.RunFor(100 * time.Millisecond)
		}
		for range 2 {
			e.StartCopying()
			crash()
			e.Until(time.Minute, "the new owner has the data", e.IsStreamed)
			e.Phase(func(o *ring.Ownership) { o.Phase = ring.Switching })
			crash()
			e.Until(time.Minute, "all know of the switch", func() bool {
				return !slices.ContainsFunc(e.Nodes, func(n *sim.Node) bool {
					return n.Core.Env.Stored < e.Place.Epoch
				})
			})
			e.Phase(func(o *ring.Ownership) {
				*o = ring.Ownership{From: o.To, Left: []ring.NodeID{e.OldOwner.ID}}
			})
			crash()
			e.Until(time.Minute, "the partition is deleted", func() bool { return hasDropped(e, e.OldOwner) })
			e.Phase(func(o *ring.Ownership) { o.Left = nil })
			e.NewOwner, e.OldOwner = e.OldOwner, e.NewOwner
		}
		stop = true
		e.Net.Faults.Loss = 0
		for end := e.Net.Now() + 2*time.Minute; e.Checker.Converged() != "" && e.Net.Now() < end; {
			e.RunFor(time.Second)
		}
		if left := e.Checker.Converged(); left != "" {
			t.Errorf("seed %d: %s", seed, left)
		}
		e.Checker.Final()
		if e.Failure != "" || acked < 100 {
			t.Errorf("seed %d: %d acknowledged, %s", seed, acked, e.Failure)
		}
	}
}

// finishMove performs the last two steps of the move.
func finishMove(e *sim.PartitionMove) {
	e.T.Helper()
	e.Phase(func(o *ring.Ownership) { o.Phase = ring.Switching })
	e.Phase(func(o *ring.Ownership) {
		*o = ring.Ownership{From: o.To, Left: []ring.NodeID{e.OldOwner.ID}}
	})
}
