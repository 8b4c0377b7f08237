package replica_test

import (
	"slices"
	"testing"

	"kvd/replication/internal/member/replica"
	"kvd/replication/internal/sim/simdisk"
	"kvd/replication/ring"
	"kvd/replication/version"
)

// restartingNode is a fallback replica for the key "k", which it writes. No dot may repeat.
type restartingNode struct {
	*replica.Replica
	t      *testing.T
	disk   *simdisk.Disk
	place  *ring.Placement
	part   ring.Partition
	millis int64
	dots   []version.Dot
}

func newRestartingNode(t *testing.T) *restartingNode {
	place, err := ring.NewPlacement(1, []ring.Member{{ID: "n1"}, {ID: "n2"}}, 1)
	n := &restartingNode{t: t, disk: &simdisk.Disk{Number: 1}, place: place, part: ring.PartitionOf([]byte("k"))}
	n.check(err)
	n.start()
	n.do(replica.ConfirmIncarnation(n.Incarnation(), nil))
	return n
}

func (n *restartingNode) check(err error) {
	n.t.Helper()
	if err != nil {
		n.t.Fatal(err)
	}
}

func (n *restartingNode) do(w *replica.Work) replica.Result {
	w.Part, w.Key = n.part, []byte("k")
	n.Do(w)
	n.check(w.Result.Err)
	return w.Result
}

func (n *restartingNode) start() {
	self := n.place.Fallbacks(n.part)[0]
	n.millis += 60_000
	last, err := replica.ClaimStore(n.disk, self)
	n.check(err)
	start, err := replica.BeginIncarnation(n.disk, last, 1, n.millis)
	n.check(err)
	n.Replica, err = replica.Open(self, n.disk, n.place, start.Incarnation,
		func([]byte) version.Policy { return version.KeepSiblings })
	n.check(err)
	n.RestoreTrees(&start)
	n.RestoreActors(&start, n.disk.Number)
	n.do(replica.BuildTrees([]ring.Partition{n.part}, nil))
}

func (n *restartingNode) stop() { n.check(n.RecordShutdown(n.disk.Number)) }

func (n *restartingNode) owner() uint32 { return n.place.Owners(n.part)[0].Number() }

func (n *restartingNode) write() version.Object {
	o := n.do(&replica.Work{Kind: replica.WorkUpdate, Blind: true, Targets: []uint32{n.owner()}}).Object
	dot := o.Siblings[0].Dot
	if slices.Contains(n.dots, dot) {
		n.t.Errorf("dot %v is assigned twice", dot)
	}
	n.dots = append(n.dots, dot)
	return o
}

func TestVectorClockDoesNotGrowWithRestarts(t *testing.T) {
	n := newRestartingNode(t)
	for i := range 20 {
		if o := n.write(); !slices.Equal(o.Clock, n.dots[i:]) {
			t.Fatalf("after %d restarts, the clock is %v", i, o.Clock)
		}
		n.stop()
		n.start()
	}
}

func TestRevertedDiskRepeatsNoDot(t *testing.T) {
	n := newRestartingNode(t)
	n.write()
	n.stop()
	snapshot := &simdisk.Disk{Number: n.disk.Number, Live: slices.Clone(n.disk.Live)}
	n.start()
	n.write()
	forgotten := n.write()
	n.disk = snapshot
	n.start()
	if dot := n.write().Siblings[0].Dot; forgotten.Clock.Covers(dot) {
		t.Errorf("a replica with the clock %v would discard the write %v", forgotten.Clock, dot)
	}
}

func TestActorEndsIfItsWritesMayBeLost(t *testing.T) {
	for name, end := range map[string]func(*restartingNode){
		"crash":       func(*restartingNode) {},
		"copied disk": func(n *restartingNode) { n.stop(); n.disk.Number++ },
		"corruption":  func(n *restartingNode) { n.check(n.SetTreesTrusted(false)); n.stop() },
		"late write":  func(n *restartingNode) { n.stop(); n.write() },
		"peers know a later incarnation": func(n *restartingNode) {
			n.do(replica.ConfirmIncarnation(n.Incarnation()+5, nil))
			n.stop()
		},
		"handoff": func(n *restartingNode) {
			older := n.write()
			delivered := []replica.Entry{{Part: n.part, Key: []byte("k"), Digest: n.write().Digest()}}
			n.do(replica.DeleteHints(replica.ObjectHints, n.owner(), delivered, nil))
			n.do(&replica.Work{Kind: replica.WorkMerge, Object: older, Targets: []uint32{n.owner()}})
			n.stop()
		},
	} {
		n := newRestartingNode(t)
		n.write()
		n.stop()
		n.start()
		end(n)
		n.start()
		n.stop() // a later clean shutdown must not bring the actor back
		n.start()
		if dot := n.write().Siblings[0].Dot; dot.Actor.Incarnation() != n.Incarnation() {
			t.Errorf("%s: incarnation %d continues %v", name, n.Incarnation(), dot)
		}
	}
}
