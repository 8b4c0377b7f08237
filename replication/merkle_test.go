package replication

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

	"kvd/lsm"
	"kvd/lsm/vfs"
	"kvd/replication/internal/repair"
	"kvd/replication/internal/replica"
	"kvd/replication/ring"
	"kvd/replication/version"
)

// outcome is what a start is to do about the trees of the life before.
type outcome string

const (
	taken  outcome = "taken"
	made   outcome = "made"
	either outcome = ""
)

// treesNode is a node whose lives begin and end in all ways that there are.
type treesNode struct {
	t     *testing.T
	rng   *rand.Rand
	place *ring.Placement
	disk  *vfs.Mem
	dir   string
	db    *lsm.DB
	*Cluster
}

// start begins a life and checks its trees: those of the life before, and all.
func (n *treesNode) start(want outcome) {
	n.t.Helper()
	n.open(want)
	n.check()
	n.build()
	n.check()
}

func (n *treesNode) open(want outcome) {
	n.t.Helper()
	var err error
	n.db = openOn(n.t, n.disk, n.dir)
	n.Cluster, err = NewCluster(n.db, ClusterOptions{Self: "n1", Placement: n.place,
		Send: func(ring.NodeID, Class, []byte) bool { return true }})
	if err != nil {
		n.t.Fatal(err)
	}
	if left := len(repair.Inspect(&n.core.repair).Unbuilt); want != either && (left == 0) != (want == taken) {
		n.t.Fatalf("%d trees are left to make, and all should be %s", left, want)
	}
}

// build makes the trees that the node has not taken.
func (n *treesNode) build() {
	var all []replica.Entry
	for _, part := range repair.Inspect(&n.core.repair).Unbuilt {
		all = append(all, replica.Entry{Part: part})
	}
	w := &Work{Kind: WorkBuild, Entries: all}
	if n.replica.Do(w); w.Result.Err != nil {
		n.t.Fatal(w.Result.Err)
	}
	if err := n.replica.Store().Sync(lsm.Sync); err != nil {
		n.t.Fatal(err)
	}
}

// check compares trees, and where there are all, the list of deleted keys, with the objects.
func (n *treesNode) check() {
	n.t.Helper()
	made, _ := treesOf(n.replica.Store())
	all := true
	for _, part := range n.place.Owned("n1") {
		got, _ := n.replica.Tree(part)
		want := made[part]
		if want == nil {
			want = new(ring.Tree)
		}
		if all = all && got != nil; got != nil && *got != *want {
			n.t.Fatalf("the tree of partition %d is not that of its objects", part)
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
	w := &Work{Kind: WorkUpdate, Part: ring.PartitionOf(key), Key: key, Blind: true,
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

// older is the life of a version that knows neither of trees that are kept nor of the list of
// deleted keys.
func (n *treesNode) older() {
	db := openOn(n.t, n.disk, n.dir)
	defer db.Close()
	store := EngineStore{DB: db}
	last, err := replica.ClaimStore(store, "n1")
	if err != nil {
		n.t.Fatal(err)
	}
	putAll(n.t, db, string(replica.IncarnationKey), string(binary.BigEndian.AppendUint32(nil, last+1)))
	for i := range 5 {
		key := fmt.Appendf(nil, "key %d", n.rng.IntN(40))
		o := version.Object{}.Update(nil, version.Sibling{Dot: version.Dot{
			Actor: version.MakeActor(n.options.Self.Number(), last+1), Seq: uint64(i + 1)},
			Stamp: version.Stamp(i + 1), Tombstone: i%2 == 0}, version.KeepSiblings)
		putAll(n.t, db, string(replica.DataKey(ring.PartitionOf(key), key)), string(o.AppendTo(nil)))
	}
}

// salvage has the node go on with what a salvage has found.
func (n *treesNode) salvage() (losses int) {
	to := n.dir + "s"
	r, err := lsm.Salvage(context.Background(), n.disk, n.dir, to, lsm.SalvageOptions{})
	if err != nil {
		n.t.Fatal(err)
	}
	n.dir = to
	return len(r.Losses)
}

// damage changes a byte of what is the last place in a table to have these.
func (n *treesNode) damage(bytesOf []byte) {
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

// tables are the files of the tables, oldest first.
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

// TestTreesAreThoseOfWhatIsThere has a node live through whatever may lie between two lives. It goes
// on with the trees of the one before when nothing does that may have changed objects without them,
// and they are always right.
func TestTreesAreThoseOfWhatIsThere(t *testing.T) {
	t.Parallel()
	between := map[string]func(n *treesNode) outcome{
		"a stop":             func(n *treesNode) outcome { n.close(); return taken },
		"a stop and a crash": func(n *treesNode) outcome { n.close(); n.crash(); return taken },
		"a crash":            func(n *treesNode) outcome { n.crash(); return taken },
		"another incarnation, and a crash": func(n *treesNode) outcome {
			if err := replica.Inspect(n.replica).RaiseIncarnation(n.replica.Incarnation() + 5); err != nil {
				n.t.Fatal(err)
			}
			n.write()
			n.crash()
			return taken
		},
		"a start that crashes amid making trees": func(n *treesNode) outcome {
			n.close()
			n.older()
			n.open(made)
			some := repair.Inspect(&n.core.repair).Unbuilt[:n.rng.IntN(len(repair.Inspect(&n.core.repair).Unbuilt))]
			for _, part := range some {
				if err := replica.Inspect(n.replica).BuildTree(part); err != nil {
					n.t.Fatal(err)
				}
				n.write()
			}
			n.crash()
			return made
		},
		"a checkpoint amid writes": func(n *treesNode) outcome {
			to := n.dir + "c"
			if err := n.db.Checkpoint(to); err != nil {
				n.t.Fatal(err)
			}
			n.write()
			n.close()
			n.dir = to
			return taken
		},
		"an older version": func(n *treesNode) outcome {
			n.close()
			n.older()
			return made
		},
		"an older version, and a crash": func(n *treesNode) outcome {
			n.crash()
			n.older()
			n.crash()
			return made
		},
		"a salvage": func(n *treesNode) outcome {
			n.close()
			n.salvage()
			return made
		},
		"a salvage that lacks a table": func(n *treesNode) outcome {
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
			return made
		},
	}
	seeds := byForm[uint64](1, 2, 5)
	if raceEnabled {
		seeds = 1 // what runs beside the test is the same in all
	}
	for name, end := range between {
		// In simulated time nobody pauses so long that the engine merges tables for want of work.
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				for seed := range seeds {
					n := &treesNode{t: t, rng: rand.New(rand.NewPCG(seed, 0)), disk: vfs.NewMem(),
						place: simPlacement(3, 3, 0), dir: "d"}
					n.start(made)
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

// Trees that cannot be read are made anew, and so are all behind a life that has met damage: the
// next one is to find what cannot be read.
func TestDamageHasTreesMadeAnew(t *testing.T) {
	n := &treesNode{t: t, rng: rand.New(rand.NewPCG(1, 0)), disk: vfs.NewMem(),
		place: simPlacement(3, 3, 0), dir: "d"}
	n.start(made)
	if err := n.db.Flush(); err != nil {
		t.Fatal(err)
	}
	n.close()
	n.damage(binary.BigEndian.AppendUint32(nil, replica.Inspect(n.replica).TreesSince())) // the mark of a partition
	n.open(made)
	for n.db.Metrics().Damaged == 0 { // it is noted a moment after it was met
		time.Sleep(time.Millisecond)
	}
	n.build()
	n.trustTrees()
	n.close()
	n.open(made)
}

// TestStartReadsNotAllObjects measures the start of a node with many objects behind a crash.
func TestStartReadsNotAllObjects(t *testing.T) {
	t.Parallel()
	objects := 1_000_000
	if !longForm || testing.Short() || raceEnabled {
		objects = 20_000
	}
	n := &treesNode{t: t, disk: vfs.NewMem(), place: simPlacement(3, 3, 0), dir: "d"}
	n.start(made)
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

	open := func(want outcome) (took time.Duration) {
		began := time.Now()
		n.open(want)
		n.build()
		took = time.Since(began)
		if got := n.replica.ObjectCount(); got != objects {
			t.Fatalf("the trees have %d objects of %d", got, objects)
		}
		return took
	}
	before := open(made)
	if err := n.db.Apply(new(lsm.Batch), lsm.Sync); err != nil {
		t.Fatal(err)
	}
	n.disk = n.disk.Crash(nil, vfs.KeepNone)
	after := open(taken)
	n.check()
	t.Logf("a start with %d objects has its trees after %v, and after %v if it has to make them",
		objects, after, before)
}
