package topology_test

import (
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/lsm"
	"kvd/replication/internal/sim"
	"kvd/replication/internal/sim/simdisk"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

// An owner runs on an empty directory while most voters are down, and then gets its volume back.
func TestUnrecordedDiskCompletesNoQuorum(t *testing.T) {
	testform.Slow(t)
	s := sim.AtomicCluster(t, 5, 3)
	tag := "k"
	owners, others := s.Owners(tag)
	for !isVoter(others[0]) || !isVoter(others[1]) {
		tag += "k"
		owners, others = s.Owners(tag)
	}
	writer, stale, remounted := owners[0], owners[1], owners[2]
	var writes []*wire.Op
	for i, bucket := range []string{"", "", "", "", "atomic/"} {
		key := fmt.Sprint(bucket, "{", tag, "}", i)
		old, err := s.Put(writer, key, "old", ring.All, true)
		if err != nil {
			t.Fatal(err)
		}
		op := &wire.Op{Kind: wire.KindWrite, Key: []byte(key), Value: []byte("new"), Level: ring.Quorum,
			Strict: true, Durability: lsm.Sync}
		if i/2 == 1 {
			op.Context, op.HasContext = old.Context, true
		}
		writes = append(writes, op)
	}

	others[0].Crash()
	others[1].Crash()
	remounted.Stop()
	volume := remounted.Disk
	remounted.Disk = s.NewDisk()
	remounted.Start()
	s.RunFor(time.Minute)
	mustPut(t, s, remounted, tag, "the other owners are a quorum")
	stale.Crash()
	s.RunFor(10 * time.Second)
	var acknowledged []string
	for i, op := range writes {
		if _, err := s.Call([]*sim.Node{writer, remounted}[i%2], op); err == nil {
			acknowledged = append(acknowledged, string(op.Key))
		}
	}

	writer.Crash()
	remounted.Stop()
	remounted.Disk = volume
	remounted.Start()
	stale.Start()
	s.RunFor(10 * time.Second)
	for _, key := range acknowledged {
		wantValueOrError(t, s, stale, key, "new")
	}
}

// runOnEmptyDirectories restarts nodes without their volumes, and returns a function that stops
// them, waits, and starts them on their volumes again, the last one first.
func runOnEmptyDirectories(s *sim.Cluster, nodes ...*sim.Node) (remount func(after time.Duration)) {
	var volumes []*simdisk.Disk
	for _, n := range nodes {
		n.Stop()
		volumes = append(volumes, n.Disk)
	}
	for _, n := range nodes {
		n.Disk = s.NewDisk()
		n.Start()
	}
	return func(after time.Duration) {
		for _, n := range nodes {
			n.Stop()
		}
		s.RunFor(after)
		for i, n := range slices.Backward(nodes) {
			n.Disk = volumes[i]
			n.Start()
			s.RunFor(3 * time.Second)
		}
	}
}

// The empty directory confirmed the purge of a tombstone, and the volume then returned with the value.
func TestUnrecordedDiskConfirmsNoPurge(t *testing.T) {
	testform.Slow(t)
	s := sim.AtomicCluster(t, 5, 3)
	key := "k"
	owners, others := s.Owners(key)
	for !isVoter(owners[2]) || !isVoter(others[0]) {
		key += "k"
		owners, others = s.Owners(key)
	}
	mustPut(t, s, owners[0], key, "deleted")

	remount := runOnEmptyDirectories(s, owners[2], others[0])
	s.RunFor(time.Minute)
	if err := s.Delete(owners[0], key); err != nil {
		t.Fatal(err)
	}
	s.RunFor(time.Minute)
	remount(time.Minute)
	s.RunFor(40 * time.Second)
	for _, n := range owners {
		if r, err := s.Get(n, key, ring.Quorum); err != nil || len(r.Values) > 0 {
			t.Errorf("%s reads %q, %v", n.ID, r.Values, err)
		}
	}
}

// The returning voters completed a proposal that had waited for them, and so replaced their own disks. If they
// returned later, the remaining node kept reporting the loss.
func TestRemountedVotersLoseNothing(t *testing.T) {
	testform.Slow(t)
	for _, after := range []time.Duration{0, 20 * time.Second} {
		for _, joins := range []bool{false, true} {
			t.Run(fmt.Sprintf("after=%v,joins=%v", after, joins), func(t *testing.T) {
				s := sim.AtomicCluster(t, 3, 3)
				survivor, remounted := s.Nodes[0], s.Nodes[1:3]
				keys := []string{"k", "atomic/k"}
				for _, key := range keys {
					mustPut(t, s, survivor, key, "v")
				}

				remount := runOnEmptyDirectories(s, remounted...)
				s.RunFor(22 * time.Second)
				if survivor.Core.Env.Losses.Count() == 0 {
					t.Fatal("no loss is reported beside the empty directories")
				}
				if joins { // a starting node asks for that
					join := remounted[0].Joining()
					join.Addr = ""
					survivor.Core.Topology.Manager.ChangeMembers(join, survivor.Core.Env.Now.Since+15*time.Second,
						func(_, _ *ring.Topology, err error) {
							if _, isInvalid := errors.AsType[*ring.ChangeError](err); isInvalid || err == nil {
								t.Errorf("the join ends with %v", err)
							}
						})
				}
				remount(after)
				s.RunFor(30 * time.Second)

				for _, n := range s.Nodes[:3] {
					if !n.Up || !n.Core.Env.OnRecordedDisk() || n.Core.Env.Losses.Count() > 0 {
						t.Fatalf("%s is down, is not on its recorded disk, or reports a loss", n.ID)
					}
					for _, key := range keys {
						if r, err := s.Get(n, key, ring.Quorum); err != nil || len(r.Values) != 1 {
							t.Errorf("%s reads %q, %v", n.ID, r.Values, err)
						}
					}
				}
			})
		}
	}
}

// With one replica, a quorum needs no peer that could reject the copy.
func TestRestoredOnlyReplicaServesNoQuorum(t *testing.T) {
	s := sim.AtomicCluster(t, 3, 1)
	owners, others := s.Owners("k")
	n := owners[0]
	mustPut(t, s, n, "k", "old")
	backup := n.BackUp(3)
	mustPut(t, s, n, "k", "new")

	for _, other := range others {
		other.Crash()
	}
	n.Restore(backup)
	n.Start()
	s.RunFor(10 * time.Second)
	wantValueOrError(t, s, n, "k", "new")
	if _, err := s.Put(n, "k", "lost", ring.Quorum, true); err == nil {
		t.Error("the copy acknowledges a write")
	}
	if n.Core.Env.CountsInQuorum(ring.PartitionOf([]byte("k"))) {
		t.Error("the copy gives digests")
	}
	if r, err := s.Get(n, "k", ring.One); err != nil || len(r.Values) != 1 {
		t.Errorf("a read at ONE returns %q, %v", r.Values, err)
	}
}
