package lsm

import (
	"fmt"
	"math/rand/v2"
	"runtime"
	"slices"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/lsm/internal/memindex"
	"kvd/lsm/procs"
	"kvd/lsm/vfs"
	"kvd/sstable"
)

// keysOfManySteps are keys whose sort has several steps, half of them with the same head.
func keysOfManySteps() []sstable.Key {
	r := rand.New(rand.NewPCG(1, 1))
	keys := make([]sstable.Key, 3*memindex.ItemsPerStep+7)
	for i := range keys {
		user := fmt.Appendf(nil, "%016x", r.Uint64())
		switch {
		case i%2 == 0:
			user = fmt.Appendf(nil, "same head %x", r.Uint32N(1000))
		case i%8 == 1: // each the beginning of the next, as far as heads tell the same
			user = make([]byte, 1+r.IntN(40))
		}
		keys[i] = sstable.MakeKey(user, sstable.Seq(i+1), sstable.KindPut)
	}
	return keys
}

// turnsDuring returns how often another goroutine had the only processor while f ran.
func turnsDuring(f func()) (n int) {
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(1))
	stop, stopped := make(chan struct{}), make(chan struct{})
	go func() {
		defer close(stopped)
		for {
			select {
			case <-stop:
				return
			default:
				n++
				runtime.Gosched()
			}
		}
	}()
	f()
	close(stop)
	<-stopped
	return n
}

// The sort of a flush yields regularly, also among keys with equal heads. It does not yield if a
// reader runs it or waits for it.
func TestSortOfFlushYields(t *testing.T) {
	testform.Slow(t)
	db, want := memtableDB(t, 24<<20, nil), keysOfManySteps()
	m := db.commit.mem
	for _, k := range want {
		var b Batch
		b.Put(k.User, nil)
		if !commitTo(db, &b) {
			t.Fatal("the arena of the test is too small")
		}
	}
	slices.SortFunc(want, sstable.Compare)
	for _, c := range []struct {
		name    string
		yielder *procs.Yielder
		awaited int32
		yields  int // at least
	}{
		{"flush", new(procs.Yielder), 0, 250},
		{"flush that somebody waits for", new(procs.Yielder), 1, 0},
		{"reader", nil, 0, 0},
	} {
		m.sortWaiters.Store(c.awaited)
		step := &memindex.SortStep{Yielder: c.yielder, Waiters: &m.sortWaiters}
		run := memindex.NewRun(m.arena, memindex.FirstOffset, uint32(m.used/8), len(want), true, step)
		if step.Yields < c.yields || c.yields == 0 && step.Yields > 0 {
			t.Errorf("%s: yielded %d times", c.name, step.Yields)
		}
		for i := range want {
			if got := m.arena.Key(run.Items[i].Node); sstable.Compare(got, want[i]) != 0 {
				t.Fatalf("%s: entry %d of %d is %v, want %v", c.name, i, len(want), got, want[i])
			}
		}
		run.Free()
	}
}

// A reader is counted in sortWaiters only while it waits.
func TestReaderThatWaitsForASortIsCounted(t *testing.T) {
	db := memtableDB(t, 64<<10, nil)
	m := db.commit.mem
	m.sortMu.Lock()
	sorted := make(chan *memindex.Run)
	go func() { sorted <- db.sortMemtable(m, 0, nil) }()
	for began := time.Now(); m.sortWaiters.Load() != 1; runtime.Gosched() {
		if time.Since(began) > 10*time.Second {
			t.Fatalf("%d are waiting", m.sortWaiters.Load())
		}
	}
	m.sortMu.Unlock()
	<-sorted
	if n := m.sortWaiters.Load(); n != 0 {
		t.Errorf("%d are waiting", n)
	}
}

// The flush has so little to write that all but about 20 of its yields come from the sort.
func TestFlushYieldsInItsSort(t *testing.T) {
	o := roomyOptions(vfs.NewMem())
	o.MemtableBytes = 24 << 20
	db := mustOpen(t, "data", o)
	defer mustClose(t, db)
	for _, k := range keysOfManySteps() {
		if err := db.Put(k.User, nil, NoSync); err != nil {
			t.Fatal(err)
		}
	}
	turns := turnsDuring(func() {
		if err := db.Flush(); err != nil {
			t.Error(err)
		}
	})
	if turns < 150 {
		t.Errorf("others had %d turns", turns)
	}
}

// Keys with equal heads are sorted correctly, including keys that end in zeros or are prefixes of
// others.
func TestKeysWithTheSameHeadAreSorted(t *testing.T) {
	r := rand.New(rand.NewPCG(2, 2))
	for round := range 200 {
		db, want := memtableDB(t, 1<<20, nil), []sstable.Key(nil)
		entries := 1 + r.IntN(300)
		if round == 0 {
			entries = 3 * memindex.MinRadixItems // most of them versions of the same few keys
		}
		for i := range entries {
			user := []byte{1}
			for r.IntN(12) > 0 {
				user = append(user, "\x00\x00\x00\x01"[r.IntN(4)])
			}
			switch {
			case round == 0 && i%8 > 0:
				user = []byte{2}
			case r.IntN(2) == 0:
				user = make([]byte, 1+r.IntN(100))
			}
			want = append(want, sstable.MakeKey(user, sstable.Seq(i+1), sstable.KindPut))
			var b Batch
			b.Put(user, nil)
			if !commitTo(db, &b) {
				t.Fatal("the arena of the test is too small")
			}
		}
		slices.SortFunc(want, sstable.Compare)
		m := db.commit.mem
		run := memindex.NewRun(m.arena, memindex.FirstOffset, uint32(m.used/8), len(want), false,
			&memindex.SortStep{Waiters: &m.sortWaiters})
		for i := range want {
			got := m.arena.Key(run.Items[i].Node)
			if sstable.Compare(got, want[i]) != 0 {
				t.Fatalf("round %d: entry %d of %d is %v, want %v", round, i, len(want), got, want[i])
			}
			if at := run.Seek(want[i]); at != i {
				t.Fatalf("round %d: entry %d is found at %d", round, i, at)
			}
		}
	}
}
