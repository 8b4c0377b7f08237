package replication

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"kvd/lsm"
	"kvd/replication/internal/replica"
	"kvd/replication/internal/topology"
	"kvd/replication/ring"
	"kvd/replication/version"
	"kvd/replication/wire"
)

// moved is a partition that has moved, and was left.
func moved(t *testing.T, keys, valueBytes int) *exchange {
	e := newExchange(t, keys, valueBytes)
	e.copies()
	e.until(20*time.Second, "the newcomer has what others have", e.isCovered)
	return e
}

func (e *exchange) hasDropped(n *simNode) bool {
	return topology.Inspect(&n.core.topology).HasDropped(e.part)
}

// What only the node that left has comes to the owners before it goes, and whatever it owes to
// others stays until they have it.
func TestWhoLeftDropsWhatOthersHave(t *testing.T) {
	e := moved(t, 300, 3000)
	late := version.Object{}.Update(nil, version.Sibling{Value: []byte("late"), Stamp: 1,
		Dot: version.Dot{Actor: version.MakeActor(9, 1), Seq: 1}}, version.KeepSiblings)
	owed := late.Update(nil, version.Sibling{Value: []byte("owed"), Stamp: 2,
		Dot: version.Dot{Actor: version.MakeActor(9, 1), Seq: 2}}, version.KeepSiblings)
	away := e.stays[1]
	for _, w := range []*Work{{Key: []byte(e.key(1000)), Object: late},
		{Key: []byte(e.key(1001)), Object: owed, Targets: []uint32{away.id.Number()}}} {
		w.Kind, w.Part, w.Stamp = WorkMerge, e.part, e.place.Stamp(e.part)
		if e.goes.replica.Do(w); w.Result.Err != nil {
			t.Fatal(w.Result.Err)
		}
	}
	were := e.holds(e.goes)
	away.crash()
	e.rests()
	e.until(20*time.Second, "who left has dropped the partition", func() bool { return e.hasDropped(e.goes) })
	if left := e.holds(e.goes); len(left) != 1 || left[e.key(1001)].Clock == nil {
		t.Errorf("it still has %d objects", len(left))
	}
	for _, n := range []*simNode{e.stays[0], e.comes} {
		e.hasAll(n, were)
	}
	// After a stop, what was owed stayed here for good if the move had ended before it was handed over.
	e.goes.crash()
	if e.goes.start(); replica.Inspect(e.goes.replica).Retains(e.part) {
		t.Error("started again, it takes the partition for one that it has yet to drop")
	}
	away.start()
	e.until(time.Minute, "what was owed is handed over", func() bool { return len(e.holds(e.goes)) == 0 })
	e.net.Run(e.net.Now() + 10*time.Second) // trees bring the rest
	e.hasAll(away, were)
	if e.goes.replica.Root(e.part) != replica.UnknownRoot {
		t.Error("it still has a tree")
	}
}

// A node that had dropped a partition, owed nothing of it, and stopped took it for one that it has yet
// to drop: what it kept for others from then on stayed there for good.
func TestWhoHasDroppedKnowsItAfterAStop(t *testing.T) {
	for _, keys := range []int{0, 100} {
		e := moved(t, keys, 10)
		e.rests()
		e.until(20*time.Second, "who left has dropped the partition", func() bool { return e.hasDropped(e.goes) })
		e.goes.crash()
		if e.goes.start(); replica.Inspect(e.goes.replica).Retains(e.part) {
			t.Errorf("of %d objects: it does not know", keys)
		}
	}
}

// A node that has dropped a partition and holds it again gives out no dot that it gave out before.
func TestWhoReturnsBeginsANewLife(t *testing.T) {
	e := moved(t, 100, 10)
	e.rests()
	e.until(20*time.Second, "who left has dropped the partition", func() bool { return e.hasDropped(e.goes) })
	e.phase(func(o *ring.Ownership) { o.Left = nil })
	e.comes, e.goes = e.goes, e.comes
	e.copies()
	e.until(20*time.Second, "it has all again", e.isCovered)
	e.rests()
	if _, err := e.put(e.comes, e.key(1), "again", ring.All, true); err != nil {
		t.Fatal(err)
	}
	late := &Work{Kind: WorkLeave, Part: e.part, Stamp: e.place.Stamp(e.part) - 1}
	if e.comes.replica.Do(late); late.Result.Err != replica.ErrStale || !e.comes.has(e.key(1)) {
		t.Errorf("late work dropped what it holds again: %v", late.Result.Err)
	}
	if e.comes.replica.Incarnation() == replica.Inspect(e.comes.replica).FirstIncarnation() {
		t.Error("it goes on counting in the life in which it dropped the partition")
	}
	if e.failure != "" {
		t.Error(e.failure)
	}
}

// A node that owes some of a partition drops the rest a few objects at a time. A crash amid that costs
// nothing.
func TestWhoLeftBeginsAgain(t *testing.T) {
	t.Parallel()
	e := moved(t, 3000, 10)
	away := e.stays[1]
	away.crash()
	owed := version.Object{}.Update(nil, version.Sibling{Value: []byte("owed"), Stamp: 1,
		Dot: version.Dot{Actor: version.MakeActor(9, 1), Seq: 1}}, version.KeepSiblings)
	w := &Work{Kind: WorkMerge, Part: e.part, Stamp: e.place.Stamp(e.part), Key: []byte("owed"),
		Object: owed, Targets: []uint32{away.id.Number()}}
	if e.goes.replica.Do(w); w.Result.Err != nil {
		t.Fatal(w.Result.Err)
	}
	e.goes.disk.durableTo(e.goes.disk.mark())
	e.goes.slow = 300 * time.Millisecond
	e.rests()
	e.until(20*time.Second, "who left drops the partition", func() bool {
		return len(e.holds(e.goes)) < 3000
	})
	e.goes.crash()
	e.net.Run(e.net.Now() + time.Second)
	e.goes.start()
	if n := len(e.holds(e.goes)); n <= 1 || n >= 3000 {
		t.Fatalf("the crash was not amid it: %d objects are left", n)
	}
	e.until(time.Minute, "who left has dropped the partition", func() bool { return e.hasDropped(e.goes) })
	if left := e.holds(e.goes); len(left) != 1 || left["owed"].Clock == nil {
		t.Errorf("%d objects are left", len(left))
	}
}

// A tree that was made between two tries to drop a partition outlived its objects: had the node held
// the partition again, its peers would have taken it for one that has them.
func TestNoTreeOutlivesItsPartition(t *testing.T) {
	e := moved(t, 100, 10)
	e.rests()
	e.goes.disk.full = true
	e.until(20*time.Second, "who left cannot drop the partition", func() bool {
		return replica.Inspect(e.goes.replica).DroppedEpoch(e.part) != 0
	})
	if err := replica.Inspect(e.goes.replica).BuildTree(e.part); err != nil {
		t.Fatal(err)
	}
	e.goes.disk.full = false
	e.until(20*time.Second, "who left has dropped the partition", func() bool { return e.hasDropped(e.goes) })
	if root := e.goes.replica.Root(e.part); root != replica.UnknownRoot && root != 0 {
		t.Errorf("it has dropped all %d objects and kept their tree", 100-len(e.holds(e.goes)))
	}
}

// Owners look through what another node has left only if that is not what they had themselves at
// that time: what they have taken since is no reason.
func TestWhoLeftIsNotSearchedInVain(t *testing.T) {
	oneGoroutine(t)
	e := moved(t, 200, 1000)
	e.net.Run(e.net.Now() + 5*time.Second) // the newcomer makes a tree
	owners := []*simNode{e.stays[0], e.stays[1], e.comes}
	pulled := func() (n uint64) {
		for _, owner := range owners {
			n += owner.core.Counts.Pulled
		}
		return n
	}
	before := pulled()
	e.goes.slow = 500 * time.Millisecond // nobody is answered before it has stored that it has left
	e.rests()
	if _, err := e.put(e.comes, e.key(1), "later", ring.All, true); err != nil {
		t.Fatal(err)
	}
	for _, owner := range owners {
		if owner.core.topology.Reports.HasStreamed(e.part, e.goes.id) {
			t.Fatal("the write came too late")
		}
	}
	e.until(20*time.Second, "who left has dropped the partition", func() bool { return e.hasDropped(e.goes) })
	if n := pulled() - before; n > 0 {
		t.Errorf("%d objects were sent for nothing", n)
	}
}

// TestMoveLosesNothing has a partition move there and back while nodes write to it, messages get
// lost and nodes crash. In the end its owners have all that was acknowledged, and nobody else has
// anything of it.
func TestMoveLosesNothing(t *testing.T) {
	oneGoroutine(t)
	t.Parallel()
	first, seeds := uint64(0), byForm[uint64](1, 3, 6)
	began := time.Now()
	if *simBudget > 0 {
		first, seeds = uint64(began.UnixNano()), 1<<62
	}
	for seed := first; seed < first+seeds; seed++ {
		if *simBudget > 0 && time.Since(began) > *simBudget {
			t.Logf("%d moves there and back", seed-first)
			break
		}
		e := newExchange(t, 0, 0)
		rng := rand.New(rand.NewPCG(seed, 0))
		e.net.Faults.Loss = float64(seed%3) * 0.03
		stop, acked := false, 0
		var write func()
		write = func() {
			if stop {
				return
			}
			op := &Op{Kind: KindWrite, Key: []byte(e.key(rng.IntN(30))), Level: ring.Quorum, Durability: lsm.Sync,
				Value: fmt.Append(nil, seed, e.calls), Tombstone: rng.IntN(8) == 0}
			if op.Tombstone {
				op.Value = nil
			}
			token := uint64(0)
			token = e.request(e.nodes[rng.IntN(4)], op, time.Second, func(answer []byte) {
				if _, err := wire.DecodeAnswer(answer); answer != nil && err == nil {
					acked++
					e.checker.tokens[token][0].acked = true
				}
				e.net.After(time.Duration(rng.IntN(40))*time.Millisecond, write)
			})
		}
		for range 4 {
			write()
		}
		crash := func() {
			victim := e.nodes[rng.IntN(4)]
			victim.crash()
			e.net.Run(e.net.Now() + time.Duration(rng.IntN(2000))*time.Millisecond)
			victim.start()
			e.net.Run(e.net.Now() + 100*time.Millisecond)
		}
		for range 2 {
			e.copies()
			crash()
			e.until(time.Minute, "the newcomer has what others have", e.isCovered)
			e.phase(func(o *ring.Ownership) { o.Phase = ring.Switching })
			crash()
			e.until(time.Minute, "all know of the switch", func() bool {
				return !slices.ContainsFunc(e.nodes, func(n *simNode) bool { return n.core.env.Stored < e.place.Epoch })
			})
			e.phase(func(o *ring.Ownership) {
				*o = ring.Ownership{From: o.To, Left: []ring.NodeID{e.goes.id}}
			})
			crash()
			e.until(time.Minute, "who left has dropped the partition", func() bool { return e.hasDropped(e.goes) })
			e.phase(func(o *ring.Ownership) { o.Left = nil })
			e.comes, e.goes = e.goes, e.comes
		}
		stop = true
		e.net.Faults.Loss = 0
		for end := e.net.Now() + 2*time.Minute; e.checker.converged() != "" && e.net.Now() < end; {
			e.net.Run(e.net.Now() + time.Second)
		}
		if left := e.checker.converged(); left != "" {
			t.Errorf("seed %d: %s", seed, left)
		}
		e.checker.final()
		if e.failure != "" || acked < 100 {
			t.Errorf("seed %d: %d acknowledged, %s", seed, acked, e.failure)
		}
	}
}
