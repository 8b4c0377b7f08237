package cluster

import (
	"bytes"
	"context"
	"encoding/binary"
	"fmt"
	"math/rand/v2"
	"path/filepath"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/cmd/kvprove/testnode"
	"kvd/lsm"
	"kvd/lsm/vfs"
	"kvd/replication/internal/dynamo/repair"
	"kvd/replication/internal/member/replica"
	"kvd/replication/internal/sim/fixture"
	"kvd/replication/ring"
	"kvd/replication/version"
)

// treeOutcome is whether a start should reuse the stored Merkle trees or rebuild them.
type treeOutcome string

const (
	treesReused  treeOutcome = "taken"
	treesRebuilt treeOutcome = "made"
	treesAny     treeOutcome = ""
)

// treesNode is a node that can be stopped, crashed and restarted in every supported way.
type treesNode struct {
	t     *testing.T
	rng   *rand.Rand
	place *ring.Placement
	disk  *vfs.Mem
	dir   string
	db    *lsm.DB
	*Cluster
}

// start opens the node and checks its trees, both before and after it builds the missing ones.
func (n *treesNode) start(want treeOutcome) {
	n.t.Helper()
	n.open(want)
	n.check()
	n.build()
	n.check()
}

func (n *treesNode) open(want treeOutcome) {
	n.t.Helper()
	n.db = testnode.OpenOn(n.t, n.disk, n.dir)
	n.Cluster = newMember(n.t, n.db, Options{Placement: n.place,
		Send: func(ring.NodeID, uint8, []byte) bool { return true }})
	if left := len(repair.Inspect(n.core.Repair).Unbuilt); want != treesAny && (left == 0) != (want == treesReused) {
		n.t.Fatalf("%d trees remain to be built, want all to be %s", left, want)
	}
}

// build builds the trees that the node has not reused.
func (n *treesNode) build() {
	w := replica.BuildTrees(repair.Inspect(n.core.Repair).Unbuilt, nil)
	if n.replica.Do(w); w.Result.Err != nil {
		n.t.Fatal(w.Result.Err)
	}
	if err := n.replica.Store().Sync(lsm.Sync); err != nil {
		n.t.Fatal(err)
	}
}

// check compares the trees with the objects. If all trees are built, it also checks the tombstone
// index.
func (n *treesNode) check() {
	n.t.Helper()
	made, _ := fixture.TreesOf(n.replica.Store())
	all := true
	for _, part := range n.place.Owned("n1") {
		got, _ := n.replica.Tree(part)
		want := made[part]
		if want == nil {
			want = new(ring.Tree)
		}
		if all = all && got != nil; got != nil && *got != *want {
			n.t.Fatalf("the tree of partition %d does not match its objects", part)
		}
	}
	it := n.replica.Store().Iter(replica.ObjectKeys())
	defer it.Close()
	for all && it.Next() {
		part, key, _ := replica.ObjectKey(it.Key())
		o, err := version.DecodeObject(it.Value())
		if err != nil {
			n.t.Fatal(err)
		}
		listed, err := replica.HasKey(n.replica.Store(), replica.TombstoneKey(part, key))
		if err != nil || o.Deleted() && replica.Inspect(n.replica).CollectsTombstones(part) && !listed {
			n.t.Fatalf("%s is deleted and not listed: %v", key, err)
		}
	}
}

func (n *treesNode) write() {
	n.writeTo(fmt.Appendf(nil, "key %d", n.rng.IntN(40)), n.rng.IntN(3) == 0)
}

func (n *treesNode) writeTo(key []byte, tombstone bool) {
	w := &replica.Work{Kind: replica.WorkUpdate, Part: ring.PartitionOf(key), Key: key, Blind: true,
		Tombstone: tombstone}
	if !w.Tombstone {
		w.Value = fmt.Append(nil, n.rng.Uint64())
	}
	if n.replica.Do(w); w.Result.Err != nil {
		n.t.Fatal(w.Result.Err)
	}
}

func (n *treesNode) close() {
	if err := n.db.Close(); err != nil {
		n.t.Fatal(err)
	}
}

func (n *treesNode) crash() {
	n.disk = n.disk.Crash(n.rng, vfs.CrashMode(n.rng.IntN(3)))
}

// runOlderVersion simulates a run of a version that maintains neither stored trees nor the
// tombstone index.
func (n *treesNode) runOlderVersion() {
	db := testnode.OpenOn(n.t, n.disk, n.dir)
	defer db.Close()
	store := replica.EngineStore{DB: db}
	last, err := replica.ClaimStore(store, "n1")
	if err != nil {
		n.t.Fatal(err)
	}
	testnode.PutAll(n.t, db, string(replica.IncarnationKey), string(binary.BigEndian.AppendUint32(nil, last+1)))
	for i := range 5 {
		key := fmt.Appendf(nil, "key %d", n.rng.IntN(40))
		o := version.Object{}.Update(nil, version.Sibling{Dot: version.Dot{
			Actor: version.MakeActor(n.options.Self.Number(), last+1), Seq: uint64(i + 1)},
			Stamp: version.Stamp(i + 1), Tombstone: i%2 == 0}, version.KeepSiblings)
		testnode.PutAll(n.t, db, string(replica.DataKey(ring.PartitionOf(key), key)), string(o.AppendTo(nil)))
	}
}

// salvage salvages the database and continues with the result.
func (n *treesNode) salvage() (losses int) {
	to := n.dir + "s"
	r, err := lsm.Salvage(context.Background(), n.disk, n.dir, to, lsm.SalvageOptions{})
	if err != nil {
		n.t.Fatal(err)
	}
	n.dir = to
	return len(r.Losses)
}

// corrupt flips a byte of the last occurrence of bytesOf in the first table that contains it.
func (n *treesNode) corrupt(bytesOf []byte) {
	for _, name := range n.tables() {
		data, err := n.disk.ReadFile(name)
		if err != nil {
			n.t.Fatal(err)
		}
		if at := bytes.LastIndex(data, bytesOf); at >= 0 {
			if err := n.disk.FlipByte(name, int64(at), 1); err != nil {
				n.t.Fatal(err)
			}
			return
		}
	}
	n.t.Fatalf("%x is in no table", bytesOf)
}

// tables returns the table files, oldest first.
func (n *treesNode) tables() (names []string) {
	all, err := n.disk.List(n.dir)
	if err != nil {
		n.t.Fatal(err)
	}
	for _, name := range all {
		if strings.HasSuffix(name, ".sst") {
			names = append(names, filepath.Join(n.dir, name))
		}
	}
	return names
}

// The Merkle trees match the objects after every kind of restart. The stored trees are reused
// unless objects may have changed without them.
func TestMerkleTreesMatchObjectsAfterRestart(t *testing.T) {
	testform.Slow(t)
	t.Parallel()
	between := map[string]func(n *treesNode) treeOutcome{
		"a stop":             func(n *treesNode) treeOutcome { n.close(); return treesReused },
		"a stop and a crash": func(n *treesNode) treeOutcome { n.close(); n.crash(); return treesReused },
		"a crash":            func(n *treesNode) treeOutcome { n.crash(); return treesReused },
		"another incarnation, and a crash": func(n *treesNode) treeOutcome {
			if err := replica.Inspect(n.replica).RaiseIncarnation(n.replica.Incarnation() + 5); err != nil {
				n.t.Fatal(err)
			}
			n.write()
			n.crash()
			return treesReused
		},
		"a start that crashes while building trees": func(n *treesNode) treeOutcome {
			n.close()
			n.runOlderVersion()
			n.open(treesRebuilt)
			some := repair.Inspect(n.core.Repair).Unbuilt[:n.rng.IntN(len(repair.Inspect(n.core.Repair).Unbuilt))]
			for _, part := range some {
				if err := replica.Inspect(n.replica).BuildTree(part); err != nil {
					n.t.Fatal(err)
				}
				n.write()
			}
			n.crash()
			return treesRebuilt
		},
		"a checkpoint during writes": func(n *treesNode) treeOutcome {
			to := n.dir + "c"
			if err := n.db.Checkpoint(to); err != nil {
				n.t.Fatal(err)
			}
			n.write()
			n.close()
			n.dir = to
			return treesReused
		},
		"an older version": func(n *treesNode) treeOutcome {
			n.close()
			n.runOlderVersion()
			return treesRebuilt
		},
		"an older version, and a crash": func(n *treesNode) treeOutcome {
			n.crash()
			n.runOlderVersion()
			n.crash()
			return treesRebuilt
		},
		"a salvage": func(n *treesNode) treeOutcome {
			n.close()
			n.salvage()
			return treesRebuilt
		},
		"a salvage that lacks a table": func(n *treesNode) treeOutcome {
			if err := n.db.Flush(); err != nil {
				n.t.Fatal(err)
			}
			n.close()
			if err := n.disk.Remove(n.tables()[0]); err != nil {
				n.t.Fatal(err)
			}
			if n.salvage() == 0 {
				n.t.Fatal("nothing was lost")
			}
			return treesRebuilt
		},
	}
	seeds := testform.Size[uint64](1, 2, 5)
	if testform.Race {
		seeds = 1 // the concurrency is the same for all seeds
	}
	for name, end := range between {
		// Simulated time keeps a slow machine from triggering idle compactions.
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				for seed := range seeds {
					n := &treesNode{t: t, rng: rand.New(rand.NewPCG(seed, 0)), disk: vfs.NewMem(),
						place: fixture.Placement(3, 3, 0), dir: "d"}
					n.start(treesRebuilt)
					for range 3 {
						for range n.rng.IntN(100) {
							n.write()
						}
						n.check()
						n.start(end(n))
					}
				}
			})
		})
	}
}

// Unreadable trees are rebuilt. After a run that has found corruption, all trees are rebuilt, so
// that the next run finds the unreadable objects.
func TestCorruptionRebuildsMerkleTrees(t *testing.T) {
	n := &treesNode{t: t, rng: rand.New(rand.NewPCG(1, 0)), disk: vfs.NewMem(),
		place: fixture.Placement(3, 3, 0), dir: "d"}
	n.start(treesRebuilt)
	if err := n.db.Flush(); err != nil {
		t.Fatal(err)
	}
	n.close()
	n.corrupt(binary.BigEndian.AppendUint32(nil, replica.Inspect(n.replica).TreesSince())) // the marker of a partition
	n.open(treesRebuilt)
	for n.db.Metrics().Damaged == 0 { // corruption is recorded asynchronously
		time.Sleep(time.Millisecond)
	}
	n.build()
	n.trees.record()
	n.close()
	n.open(treesRebuilt)
}

// A node with many objects reuses its stored trees after a crash. The test logs the start time.
func TestStartReusesStoredMerkleTrees(t *testing.T) {
	testform.Slow(t)
	t.Parallel()
	objects := 1_000_000
	if !testform.IsLong() || testform.Race {
		objects = 20_000
	}
	n := &treesNode{t: t, disk: vfs.NewMem(), place: fixture.Placement(3, 3, 0), dir: "d"}
	n.start(treesRebuilt)
	var b lsm.Batch
	for i := range objects {
		key := fmt.Appendf(nil, "key %d", i)
		o := version.Object{}.Update(nil, version.Sibling{Dot: version.Dot{
			Actor: version.MakeActor(1, 1), Seq: uint64(i + 1)}, Stamp: 1, Value: key},
			version.KeepSiblings)
		b.Put(replica.DataKey(ring.PartitionOf(key), key), o.AppendTo(nil))
		if b.Len() == 1000 || i == objects-1 {
			if err := n.db.Apply(&b, lsm.NoSync); err != nil {
				t.Fatal(err)
			}
			b.Reset()
		}
	}
	b.Put(replica.IncarnationKey, binary.BigEndian.AppendUint32(nil, n.replica.Incarnation()+1))
	if err := n.db.Apply(&b, lsm.Sync); err != nil { // as an older version does
		t.Fatal(err)
	}
	n.close()

	open := func(want treeOutcome) (took time.Duration) {
		began := time.Now()
		n.open(want)
		n.build()
		took = time.Since(began)
		if got := n.replica.ObjectCount(); got != objects {
			t.Fatalf("the trees have %d objects of %d", got, objects)
		}
		return took
	}
	before := open(treesRebuilt)
	if err := n.db.Apply(new(lsm.Batch), lsm.Sync); err != nil {
		t.Fatal(err)
	}
	n.disk = n.disk.Crash(nil, vfs.KeepNone)
	after := open(treesReused)
	n.check()
	t.Logf("a start with %d objects takes %v with stored trees, and %v if it rebuilds them",
		objects, after, before)
}
