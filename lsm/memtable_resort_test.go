package lsm

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"

	"kvd/cmd/kvprove/testform"
	"kvd/lsm/internal/memindex"
	"kvd/lsm/procs"
	"kvd/lsm/vfs"
	"kvd/sstable"
)

// Repeatedly extending a run by few or many entries, some with a shorter common prefix, gives the
// same order as a full sort.
func TestOrderGrowsAsItWouldBeSorted(t *testing.T) {
	testform.Slow(t)
	testform.SkipRace(t, "one goroutine")
	for seed := range uint64(100) {
		r := rand.New(rand.NewPCG(seed, 3))
		users := append(hardKeys(r, "a prefix", 80), hardKeys(r, "a", 5)...)
		db := memtableDB(t, 512<<10, nil)
		m := db.commit.mem
		var want []sstable.Key
		for len(want) < 800 {
			for range r.IntN(1 + r.IntN(100)) {
				user := users[r.IntN(min(len(users), 40+len(want)/10))]
				var b Batch
				b.Put(user, nil)
				if !commitTo(db, &b) {
					t.Fatal("the arena of the test is too small")
				}
				want = append(want, sstable.MakeKey(user, sstable.Seq(len(want)+1), sstable.KindPut))
			}
			m.sortWork = 0 // else the order is kept
			run, sorted := db.sortMemtable(m, db.published.Seq(), nil), slices.Clone(want)
			slices.SortFunc(sorted, sstable.Compare)
			it, i := m.newIter(run), 0
			for ok := it.First(); ok; ok, i = it.Next(), i+1 {
				if i == len(want) || sstable.Compare(it.Key(), sorted[i]) != 0 {
					t.Fatalf("seed %d: entry %d of %d is %v", seed, i, len(want), it.Key())
				}
			}
			if i != len(want) {
				t.Fatalf("seed %d: %d entries of %d", seed, i, len(want))
			}
			for ; run != nil; run = run.Recent {
				for _, it := range run.Items {
					if key := m.arena.Key(it.Node); it.Head != sstable.Head(key.User[len(run.Prefix):]) {
						t.Fatalf("seed %d: %v has the head %x", seed, key, it.Head)
					}
				}
			}
		}
	}
}

// Extending a run does not sort its existing items again, which would take more than one step.
func TestExtendDoesNotSortAgain(t *testing.T) {
	db := memtableDB(t, 8<<20, nil)
	m := db.commit.mem
	put := func(i int) {
		var b Batch
		b.Put(fmt.Appendf(nil, "%d", i*7919), nil)
		if !commitTo(db, &b) {
			t.Fatal("the arena of the test is too small")
		}
	}
	for i := range 5 * memindex.NodesPerStep {
		put(i)
	}
	run := db.sortMemtable(m, db.published.Seq(), nil)
	put(0)
	step := &memindex.SortStep{Yielder: new(procs.Yielder), Waiters: &m.sortWaiters}
	run, _ = run.Extend(uint32(m.used/8), int(m.entries), false, step)
	if len(run.Items) != int(m.entries) || step.Yields > 0 {
		t.Errorf("%d entries of %d, in %d steps", len(run.Items), m.entries, step.Yields)
	}
}

// A node opens an iterator for each of its 1,024 partitions when a bucket is set. Such a burst must
// not make all later writes pay for skip list inserts.
func TestBurstOfIteratorsDoesNotEnableSkiplist(t *testing.T) {
	db := mustOpen(t, "db", Options{FS: vfs.NewMem()})
	defer mustClose(t, db)
	n := 0
	put := func(pairs int) {
		for range pairs {
			check(t, db.Put(fmt.Appendf(nil, "%d", n*7919), nil, NoSync))
			n++
		}
	}
	put(40_000)
	for range 3 * 1024 {
		put(3)
		check(t, db.NewIter(IterOptions{}).Close())
	}
	m := db.state.Load().mem
	if r := m.run.Load(); r.Final || r.Recent == nil {
		t.Errorf("final: %t, with %d entries beside the run", r.Final, r.Entries()-len(r.Items))
	}
	check(t, db.Flush()) // of a run with recent entries, which has all there is
	it, pairs := db.NewIter(IterOptions{}), 0
	for range it.All() {
		pairs++
	}
	if err := it.Close(); err != nil || pairs != n {
		t.Errorf("%d pairs of %d: %v", pairs, n, err)
	}
}
