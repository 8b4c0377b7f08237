package topology_test

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/replication/internal/member/env"
	"kvd/replication/internal/sim"
	"kvd/replication/internal/sim/simdisk"
	"kvd/replication/ring"
	"kvd/replication/wire"
)

func mustPut(t *testing.T, s *sim.Cluster, at *sim.Node, key, value string) {
	t.Helper()
	if _, err := s.Put(at, key, value, ring.Quorum, true); err != nil {
		t.Fatal(err)
	}
	s.RunFor(3 * time.Second)
}

// wantValueOrError fails if a read at n returns anything but want within the next seconds.
func wantValueOrError(t *testing.T, s *sim.Cluster, n *sim.Node, key, want string) {
	t.Helper()
	for range 5 {
		r, err := s.Get(n, key, ring.Quorum)
		if err == nil && (len(r.Values) != 1 || string(r.Values[0]) != want) {
			t.Fatalf("%s reads %q, want %q or an error", n.ID, r.Values, want)
		}
		s.RunFor(200 * time.Millisecond)
	}
}

// wantRenewed waits until n has caught up on a disk other than old, and the topology records it.
func wantRenewed(t *testing.T, s *sim.Cluster, n *sim.Node, old uint64) {
	t.Helper()
	if !s.RunAtMost(2*time.Minute, func() bool {
		return n.Up && n.Disk.Number != old && n.Core.Env.OnRecordedDisk() && !n.Core.Env.StartedEmpty
	}) {
		t.Fatalf("%s has not caught up on a new disk", n.ID)
	}
}

func restartAndRun(s *sim.Cluster, n *sim.Node) {
	n.Stop()
	n.Start()
	s.RunFor(3 * time.Second)
}

// The last write is on n2 and on the lost state of n3. n1 has only seen n3 run after the snapshot.
func TestRevertedDiskDoesNotCount(t *testing.T) {
	testform.Slow(t)
	for key, variants := range map[string][]string{
		"k":        {"stopped", "running", "clock set back", "restarted twice"},
		"atomic/k": {"stopped", "peer lost power", "full disk"},
	} {
		for _, variant := range variants {
			t.Run(variant+" "+key, func(t *testing.T) {
				s := sim.AtomicCluster(t, 3, 3)
				n1, n2, n3 := s.Nodes[0], s.Nodes[1], s.Nodes[2]
				mustPut(t, s, n2, key, "old")
				image, disk := n3.Snapshot(), n3.Disk.Number
				if variant == "running" {
					mustPut(t, s, n2, "other", "v")
				} else {
					restartAndRun(s, n3)
				}
				lostStart := n3.Replica.Incarnation()
				if variant == "peer lost power" {
					n1.Disk.Log = nil
				}
				n1.Crash()
				s.RunFor(10 * time.Second)
				mustPut(t, s, n2, key, "new")
				n2.Crash()

				n3.Revert(image)
				switch variant {
				case "clock set back":
					clockAt(n3, lostStart)
				case "restarted twice":
					n3.Start()
					s.RunFor(time.Second)
					restartAndRun(s, n3)
					n3.Crash()
				}
				n3.Start()
				n3.Disk.Full = variant == "full disk"
				n1.Start()
				wantValueOrError(t, s, n1, key, "new")
				wantValueOrError(t, s, n3, key, "new")

				n3.Disk.Full = false
				n2.Start()
				wantRenewed(t, s, n3, disk)
				s.RunFor(20 * time.Second)
				n2.Crash()
				s.RunFor(10 * time.Second)
				s.WantValue(t, n3, key, "new")
			})
		}
	}
}

// n3 runs and writes with a peer that knows nothing, which must not hide the revert from n2.
func TestRevertIsDetectedAfterIgnorantPeers(t *testing.T) {
	testform.Slow(t)
	s := sim.AtomicCluster(t, 3, 3)
	n1, n2, n3 := s.Nodes[0], s.Nodes[1], s.Nodes[2]
	n1.Crash()
	s.RunFor(10 * time.Second)
	image, disk := n3.Snapshot(), n3.Disk.Number
	mustPut(t, s, n2, "k", "new")
	n2.Crash()
	n3.Revert(image)
	n1.Start()
	n3.Start()
	for range 3 {
		restartAndRun(s, n3)
		mustPut(t, s, n3, "other", "v")
	}
	n2.Start()
	wantRenewed(t, s, n3, disk)
	s.WantValue(t, n3, "k", "new")
	s.WantValue(t, n3, "other", "v")
}

func TestRevertIsRememberedAcrossACrash(t *testing.T) {
	testform.Slow(t)
	s := sim.AtomicCluster(t, 3, 3)
	n1, n2, n3 := s.Nodes[0], s.Nodes[1], s.Nodes[2]
	image, disk := n3.Snapshot(), n3.Disk.Number
	restartAndRun(s, n3)
	n1.Crash()
	n3.Revert(image)
	n3.Start()
	if !s.RunAtMost(time.Second, n3.Core.Env.IsReverted) {
		t.Fatal("the revert is not detected")
	}
	n2.Crash()
	s.RunFor(2 * time.Second)
	n3.Crash()
	n3.Start()
	if _, err := s.Get(n3, "k", ring.One); !errors.Is(err, wire.ErrDraining) {
		t.Errorf("a read at the reverted node: %v", err)
	}
	n1.Start()
	n2.Start()
	wantRenewed(t, s, n3, disk)
}

func TestRevertToTheSameImageTwice(t *testing.T) {
	testform.Slow(t)
	s := sim.QuietCluster(t, 3, env.Switches{})
	n := s.Nodes[2]
	image, disk := n.Snapshot(), n.Disk.Number
	for range 2 {
		restartAndRun(s, n)
		mustPut(t, s, n, "k", "v")
		n.Revert(image)
		n.Start()
		s.RunFor(5 * time.Second)
		if n.Up && n.Disk.Number == disk {
			t.Fatal("the node runs on the image")
		}
		s.RunFor(20 * time.Second)
	}
}

func TestRevertBringsBackNoPurgedKey(t *testing.T) {
	testform.Slow(t)
	s := sim.AtomicCluster(t, 3, 3)
	n1, n3 := s.Nodes[0], s.Nodes[2]
	keys := []string{"k", "atomic/k"}
	for _, key := range keys {
		mustPut(t, s, n1, key, "deleted")
	}
	image, disk := n3.Snapshot(), n3.Disk.Number
	for _, key := range keys {
		if err := s.Delete(n1, key); err != nil {
			t.Fatal(err)
		}
	}
	stored := func() (n int) {
		for _, node := range s.Nodes {
			for _, key := range keys {
				n += len(node.Disk.Live.Object(ring.PartitionOf([]byte(key)), []byte(key)).Clock)
			}
		}
		return n
	}
	if !s.RunAtMost(time.Hour, func() bool { return stored() == 0 }) {
		t.Fatal("the tombstones are not purged")
	}
	n3.Revert(image)
	n3.Start()
	wantRenewed(t, s, n3, disk)
	s.RunFor(30 * time.Second)
	if stored() > 0 {
		t.Error("a deleted key has returned")
	}
}

// Snapshots of different times make all nodes but the last look reverted. Some partitions have no
// other owners than those.
func TestRevertOfAllNodesKeepsACopyOfEachPartition(t *testing.T) {
	testform.Slow(t)
	s := sim.AtomicCluster(t, 5, 3)
	var keys []string
	for i := range 40 {
		keys = append(keys, fmt.Sprint("k", i), fmt.Sprint("atomic/k", i))
	}
	for _, key := range keys {
		if _, err := s.Put(s.Nodes[0], key, "v", ring.All, true); err != nil {
			t.Fatal(err)
		}
	}
	var images []simdisk.Image
	for _, n := range s.Nodes {
		images = append(images, n.Snapshot())
		restartAndRun(s, n)
	}
	for i, n := range s.Nodes {
		n.Revert(images[i])
	}
	for _, n := range s.Nodes {
		n.Start()
	}
	s.RunFor(30 * time.Second)
	if n := s.Counters["renewed disks"]; n != 4 {
		t.Errorf("%d disks were renewed, want 4", n)
	}
	if err := s.AcceptLoss(); err != nil {
		t.Fatal(err)
	}
	s.RunFor(30 * time.Second)
	for _, key := range keys {
		s.WantValue(t, s.Nodes[0], key, "v")
	}
}

// revertOwners reverts nodes to their present state, after their peers have seen a later one.
func revertOwners(s *sim.Cluster, owners []*sim.Node) {
	var images []simdisk.Image
	for _, n := range owners {
		images = append(images, n.Snapshot())
		restartAndRun(s, n)
	}
	for i, n := range owners {
		n.Revert(images[i])
	}
}

func wantStored(t *testing.T, key string, nodes []*sim.Node) {
	t.Helper()
	if !slices.ContainsFunc(nodes, func(n *sim.Node) bool {
		return len(n.Disk.Live.Object(ring.PartitionOf([]byte(key)), []byte(key)).Clock) > 0
	}) {
		t.Errorf("the last copy of %s was discarded", key)
	}
}

// Each owner finds its revert while the others are down.
func TestRevertedOwnersDoNotRelyOnSilentOnes(t *testing.T) {
	testform.Slow(t)
	s := sim.AtomicCluster(t, 5, 3)
	owners, _ := s.Owners("k")
	mustPut(t, s, owners[0], "k", "v")
	revertOwners(s, owners)
	for i, n := range owners {
		n.Start()
		s.RunFor(2 * time.Minute)
		wantStored(t, "k", owners[:i+1]) // the others may never return
		n.Crash()
	}

	for _, n := range owners {
		n.Start()
	}
	isRenewed := func() bool { return s.Counters["renewed disks"] == int64(len(owners)) }
	if !s.RunAtMost(time.Minute, isRenewed) {
		t.Fatal("the owners wait for each other")
	}
	wantStored(t, "k", owners)
}

// The reverted owner and a dead one are most of the voters, so only a recovery can declare it dead.
func TestRevertedOwnerKeepsItsDataOnceTheOthersAreDead(t *testing.T) {
	testform.Slow(t)
	s := sim.AtomicCluster(t, 5, 3)
	key := "k"
	owners, others := s.Owners(key)
	for !isVoter(owners[0]) || !isVoter(owners[1]) || isVoter(owners[2]) {
		key += "k"
		owners, others = s.Owners(key)
	}
	mustPut(t, s, owners[0], key, "v")
	revertOwners(s, owners[:1])
	var dead []ring.NodeID
	for _, n := range owners[1:] {
		n.Crash()
		n.Lost = true
		dead = append(dead, n.ID)
	}
	owners[0].Start()
	s.RunFor(20 * time.Second)
	if _, err := s.Recover(others[0], ring.Change{Lost: dead, AcceptLoss: true}); err != nil {
		t.Fatal(err)
	}
	s.RunFor(time.Minute)
	if err := s.AcceptLoss(); err != nil {
		t.Fatal(err)
	}
	s.RunFor(time.Minute)
	s.WantValue(t, others[0], key, "v")
}

// The only intact owner was down during the write, which both images have.
func TestRevertedMajorityKeepsWhatTheIntactOwnerLacks(t *testing.T) {
	testform.Slow(t)
	s := sim.AtomicCluster(t, 5, 3)
	owners, _ := s.Owners("atomic/k")
	owners[2].Crash()
	s.RunFor(10 * time.Second)
	mustPut(t, s, owners[0], "atomic/k", "v")
	revertOwners(s, owners[:2])
	for _, n := range owners {
		n.Start()
	}
	s.RunFor(30 * time.Second)
	wantStored(t, "atomic/k", owners)
	if err := s.AcceptLoss(); err != nil {
		t.Fatal(err)
	}
	s.RunFor(30 * time.Second)
	s.WantValue(t, owners[2], "atomic/k", "v")
}

// The other owners start later, as after a power failure.
func TestRevertedOwnerWaitsForAnIntactOne(t *testing.T) {
	testform.Slow(t)
	s := sim.AtomicCluster(t, 5, 3)
	owners, _ := s.Owners("k")
	revertOwners(s, owners[:1])
	disk := owners[0].Disk.Number
	owners[1].Crash()
	owners[2].Crash()
	owners[0].Start()
	s.RunFor(5 * time.Minute)
	if s.Counters["renewed disks"] > 0 {
		t.Error("the node has decided without another owner")
	}
	owners[1].Start()
	owners[2].Start()
	wantRenewed(t, s, owners[0], disk)
}

// The simulator fails any test in which a disk that was not reverted is taken for one.
func TestRestartsAreNotTakenForReverts(t *testing.T) {
	s := sim.QuietCluster(t, 3, env.Switches{})
	n := s.Nodes[2]
	disk := n.Disk.Number
	for i := range 40 {
		// The power fails at ever later points of a start.
		n.Disk.Log = nil
		n.Crash()
		n.Clock -= time.Hour * time.Duration(i%2)
		n.Start()
		n.Disk.Full = i%5 == 4
		s.RunFor(time.Duration(i) * time.Millisecond)
	}
	restartAndRun(s, n)

	// A slow sync must not let a peer see a position that the disk then loses.
	n.Crash()
	n.Slow = 200 * time.Millisecond
	n.Start()
	s.RunFor(300 * time.Millisecond)
	n.Disk.Log = nil
	n.Crash()
	n.Slow = 0
	n.Start()
	s.RunFor(5 * time.Second)
	if s.Failure != "" || n.Disk.Number != disk || n.Core.Env.IsReverted() {
		t.Errorf("the disk is taken for a reverted one: %s", s.Failure)
	}
}

// The image and the silent owner have a write that the intact owner has missed.
func TestRevertedOwnerKeepsWhatOnlyASilentOneMayHave(t *testing.T) {
	testform.Slow(t)
	s := sim.AtomicCluster(t, 5, 3)
	keys := []string{"{k}", "atomic/{k}"}
	owners, others := s.Owners(keys[0])
	reverted, silent, intact := owners[0], owners[1], owners[2]
	intact.Crash()
	s.RunFor(10 * time.Second)
	for _, key := range keys {
		mustPut(t, s, reverted, key, "v")
	}
	revertOwners(s, owners[:1])
	silent.Crash()
	silent.Lost = true
	intact.Start()
	reverted.Start()
	s.RunFor(time.Minute)
	for _, key := range keys {
		wantStored(t, key, []*sim.Node{reverted, intact})
		wantValueOrError(t, s, intact, key, "v")
	}

	// Each partition that has two other owners serves meanwhile.
	for i := range 20 {
		key := fmt.Sprint([]string{"", "atomic/"}[i%2], i)
		if o, _ := s.Owners(key); !slices.Contains(o, reverted) || !slices.Contains(o, silent) {
			mustPut(t, s, others[0], key, "v")
			s.WantValue(t, others[1], key, "v")
		}
	}

	if err := s.ChangeMembers(intact, ring.Change{Do: ring.Remove, Node: silent.ID, Dead: true}); err != nil {
		t.Fatal(err)
	}
	s.RunFor(time.Minute)
	if err := s.AcceptLoss(); err != nil {
		t.Fatal(err)
	}
	s.RunFor(time.Minute)
	for _, key := range keys {
		s.WantValue(t, others[0], key, "v")
	}
}

// Each of the other owners responds in turn, and the first may have lost its disk since.
func TestRevertedOwnerDoesNotRelyOnAnOldResponse(t *testing.T) {
	testform.Slow(t)
	s := sim.AtomicCluster(t, 3, 3)
	revertOwners(s, s.Nodes[:1])
	disk := s.Nodes[0].Disk.Number
	s.Nodes[2].Crash()
	s.Nodes[0].Start()
	s.RunFor(10 * time.Second)
	s.Nodes[1].Crash()
	s.RunFor(10 * time.Second)
	s.Nodes[2].Start()
	s.RunFor(10 * time.Second)
	if s.Counters["renewed disks"] > 0 {
		t.Fatal("the node has relied on an owner that is down")
	}
	s.Nodes[1].Start()
	wantRenewed(t, s, s.Nodes[0], disk)
}

// An owner and a fallback replica have acknowledged a sloppy write. The first loses its disk; the other is reverted.
func TestRevertedFallbackDeliversTheLastCopy(t *testing.T) {
	testform.Slow(t)
	s := sim.AtomicCluster(t, 4, 3)
	s.MakeSloppy(t)
	owners, others := s.Owners("k")
	owners[1].Crash()
	owners[2].Crash()
	s.RunFor(15 * time.Second)
	if _, err := s.Put(owners[0], "k", "v", ring.Quorum, false); err != nil {
		t.Fatal(err)
	}
	revertOwners(s, others)
	others[0].Start()
	if !s.RunAtMost(time.Second, others[0].Core.Env.IsReverted) {
		t.Fatal("the revert is not detected")
	}
	owners[0].Crash()
	s.RunFor(10 * time.Second)
	owners[0].Disk = s.NewDisk()
	for _, n := range owners {
		n.Start()
	}
	s.RunFor(time.Minute)
	wantStored(t, "k", owners)
}

// The owners that have caught up after a loss need not have every write that is left.
func TestRevertedOwnerKeepsALostPartition(t *testing.T) {
	testform.Slow(t)
	s := sim.AtomicCluster(t, 5, 3)
	key := "k"
	owners, _ := s.Owners(key)
	for isVoter(owners[0]) || isVoter(owners[1]) {
		key += "k"
		owners, _ = s.Owners(key)
	}
	mustPut(t, s, owners[2], key, "v")
	for _, n := range owners[:2] {
		n.Crash()
		n.Disk = s.NewDisk()
	}
	owners[0].Start()
	owners[1].Start()
	s.RunFor(30 * time.Second)
	revertOwners(s, owners[2:])
	disk := owners[2].Disk.Number
	owners[2].Start()
	s.Until(t, "the node starts on a new disk", func() bool { return owners[2].Disk.Number != disk })
	wantStored(t, key, owners[2:])
}

// The reverted node and the silent one are most of the voters, so neither can be removed.
func TestRevertedNodeNamesTheWayOutOfAClusterOfThree(t *testing.T) {
	testform.Slow(t)
	s := sim.AtomicCluster(t, 3, 3)
	reverted, intact, silent := s.Nodes[0], s.Nodes[1], s.Nodes[2]
	mustPut(t, s, intact, "k", "v")
	revertOwners(s, s.Nodes[:1])
	disk := reverted.Disk.Number
	silent.Crash()
	silent.Lost = true
	reverted.Start()
	s.RunFor(15 * time.Second)
	if _, err := s.Get(reverted, "k", ring.One); !strings.Contains(fmt.Sprint(err), "kvd node recover --dead") {
		t.Errorf("a read at the reverted node: %v", err)
	}
	if _, err := s.Put(intact, "other", "v", ring.One, false); err != nil {
		t.Errorf("a write at ONE: %v", err)
	}

	if _, err := s.Recover(intact, ring.Change{Lost: []ring.NodeID{silent.ID}, AcceptLoss: true}); err != nil {
		t.Fatal(err)
	}
	wantRenewed(t, s, reverted, disk)
	if err := s.AcceptLoss(); err != nil {
		t.Fatal(err)
	}
	s.RunFor(10 * time.Second)
	s.WantValue(t, intact, "k", "v")
}
