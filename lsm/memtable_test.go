package lsm

import (
	"bytes"
	"fmt"
	"math"
	"math/rand/v2"
	"runtime"
	"slices"
	"sync"
	"testing"
	"time"
	"weak"

	"kvd/lsm/internal/memindex"
	"kvd/lsm/vfs"
	"kvd/sstable"
)

// memtableDB is a DB of one memtable, which is all that its order needs.
func memtableDB(t *testing.T, arenaBytes int64, prefix []byte) *DB {
	t.Helper()
	a, err := memindex.NewArena(arenaBytes, 0)
	if err != nil {
		t.Fatal(err)
	}
	db := new(DB)
	db.published.Init(0)
	db.commit.mem = new(memtable)
	db.commit.mem.init(a, prefix, math.MaxUint64)
	return db
}

// commitTo is what Apply does to the memtable.
func commitTo(db *DB, b *Batch) bool {
	db.commit.Lock()
	m, w := db.commit.mem, prepareBatch(b)
	at, links, ok := m.reserve(&w)
	first := db.commit.lastSeq + 1
	if ok {
		db.commit.lastSeq += sstable.Seq(w.Count)
		m.lastSeq = db.commit.lastSeq
	}
	last := db.commit.lastSeq
	db.commit.Unlock()
	if ok {
		m.apply(&w, at, links, first)
		db.published.Publish(first, last)
	}
	return ok
}

// TestMemtableAgainstModel commits from several goroutines, asks for the order at some point in
// the middle, and compares what gets, run and list give with a sorted slice.
func TestMemtableAgainstModel(t *testing.T) {
	for seed := range uint64(60) {
		r := rand.New(rand.NewPCG(seed, 7))
		prefix := []string{"", "pre", "\x00", "a longer prefix"}[r.IntN(4)]
		users := hardKeys(r, prefix, 80)
		db := memtableDB(t, 512<<10, []byte(prefix))
		m := db.commit.mem
		m.sortWork = len(m.arena.Bytes) // the order is kept from the second time on that it is asked for
		var mu sync.Mutex
		var model []sstable.Key
		var wg sync.WaitGroup
		for g := range 3 {
			r := rand.New(rand.NewPCG(seed, uint64(g)))
			wg.Go(func() {
				for range 60 {
					var b Batch
					var keys [][]byte
					for range 1 + r.IntN(4) {
						user := users[r.IntN(len(users))]
						keys = append(keys, user)
						b.Put(user, user)
					}
					mu.Lock() // the model learns the numbers
					before := db.commit.lastSeq
					for i, user := range keys {
						seq := before + 1 + sstable.Seq(i)
						model = append(model, sstable.MakeKey(user, seq, sstable.KindPut))
					}
					at := reserveOnly(db, &b)
					mu.Unlock()
					at()
				}
			})
		}
		wg.Go(func() {
			if seed%3 > 0 {
				for range seed % 3 * 3 {
					db.sortMemtable(m, db.published.Seq(), nil)
				}
			}
		})
		wg.Wait()
		slices.SortFunc(model, sstable.Compare)
		compareMemtable(t, seed, db, model, users)
	}
}

// reserveOnly is the locked half of commitTo; the other half is returned.
func reserveOnly(db *DB, b *Batch) func() {
	db.commit.Lock()
	defer db.commit.Unlock()
	m, w := db.commit.mem, prepareBatch(b)
	at, links, ok := m.reserve(&w)
	if !ok {
		panic("the arena of the test is too small")
	}
	first := db.commit.lastSeq + 1
	db.commit.lastSeq += sstable.Seq(w.Count)
	last := db.commit.lastSeq
	m.lastSeq = last
	return func() {
		m.apply(&w, at, links, first)
		db.published.Publish(first, last)
	}
}

func compareMemtable(t *testing.T, seed uint64, db *DB, model []sstable.Key, users [][]byte) {
	t.Helper()
	m := db.commit.mem
	it := m.newIter(db.sortMemtable(m, db.published.Seq(), nil))
	i := 0
	for ok := it.First(); ok; ok = it.Next() {
		if i == len(model) || sstable.Compare(it.Key(), model[i]) != 0 ||
			!bytes.Equal(it.Value(), model[i].User) {
			t.Fatalf("seed %d: entry %d is %v", seed, i, it.Key())
		}
		i++
	}
	if i != len(model) {
		t.Fatalf("seed %d: %d entries of %d", seed, i, len(model))
	}
	for ok := it.Last(); ok; ok = it.Prev() {
		if i--; sstable.Compare(it.Key(), model[i]) != 0 {
			t.Fatalf("seed %d: backward, entry %d is %v", seed, i, it.Key())
		}
	}
	last := uint64(db.commit.lastSeq)
	for _, user := range append(users, []byte("not there"), []byte{0}, []byte("\xff\xff")) {
		for at := uint64(0); at <= last+1; at += 1 + last/40 {
			want, found := newestIn(model, user, sstable.Seq(at))
			value, trailer, ok := m.get(user, memindex.Hash(user), sstable.Seq(at))
			if ok != found || ok && (sstable.Kind(trailer) != sstable.KindPut || !bytes.Equal(value, user)) {
				t.Fatalf("seed %d: %q at %d: %v, want %v", seed, user, at, ok, found)
			}
			node := m.index.Find(user, memindex.Hash(user), at<<8|0xff)
			if ok && m.arena.Key(node).Trailer != want.Trailer {
				t.Fatalf("seed %d: %q at %d is %v, want %v", seed, user, at, m.arena.Key(node), want)
			}
		}
		i, _ := slices.BinarySearchFunc(model, sstable.MakeKey(user, sstable.SeqMax, 0xff),
			sstable.Compare)
		if ok := it.SeekGE(user); ok != (i < len(model)) ||
			ok && sstable.Compare(it.Key(), model[i]) != 0 {
			t.Fatalf("seed %d: seek %q: %v", seed, user, ok)
		}
		if ok := it.SeekLT(user); ok != (i > 0) || ok && sstable.Compare(it.Key(), model[i-1]) != 0 {
			t.Fatalf("seed %d: seek before %q: %v", seed, user, ok)
		}
	}
}

func newestIn(model []sstable.Key, user []byte, at sstable.Seq) (sstable.Key, bool) {
	k := sstable.MakeKey(user, at, 0xff)
	i, _ := slices.BinarySearchFunc(model, k, sstable.Compare)
	if i < len(model) && bytes.Equal(model[i].User, user) {
		return model[i], true
	}
	return sstable.Key{}, false
}

// Tiny pairs fill the index before the arena, which makes the memtable full. A batch with more
// entries than a normal index holds gets a larger one.
func TestIndexFullBeforeArena(t *testing.T) {
	db := memtableDB(t, 64<<10, nil)
	n := 0
	for ; ; n++ {
		var b Batch
		b.Put([]byte{byte(n), byte(n >> 8)}, nil)
		if !commitTo(db, &b) {
			break
		}
	}
	m := db.commit.mem
	if uint64(n) != m.index.MaxEntries() || m.used+64 > int64(len(m.arena.Bytes)) {
		t.Errorf("full with %d entries in %d bytes", n, m.used)
	}
	p := memindex.ArenaPool{ArenaBytes: 64 << 10}
	a, err := p.Get(1<<10, 5000)
	if err != nil {
		t.Fatal(err)
	}
	if got := len(a.Slots) / 4 * 3; got < 5000 {
		t.Errorf("room for %d entries of 5000", got)
	}
	p.Put(a)
	if len(p.Spare) != 0 {
		t.Error("an arena of another shape is kept")
	}
}

// An iterator sees a consistent view even if the memtable is sorted while writes continue.
func TestIteratorBesideWritersSeesItsMoment(t *testing.T) {
	db := memtableDB(t, 8<<20, nil)
	m := db.commit.mem
	m.sortWork = len(m.arena.Bytes) // see TestMemtableAgainstModel
	var wg sync.WaitGroup
	for g := range 2 {
		wg.Go(func() {
			for i := range 5000 {
				var b Batch
				b.Put(fmt.Appendf(nil, "%d.%d", g, i), nil)
				b.Put(fmt.Appendf(nil, "%d.%d'", g, i), nil)
				if !commitTo(db, &b) {
					panic("the arena of the test is too small")
				}
			}
		})
	}
	for range 20 {
		seq := db.published.Seq()
		it := m.newIter(db.sortMemtable(m, db.published.Seq(), nil))
		n := 0
		for ok := it.First(); ok; ok = it.Next() {
			if it.Key().Seq() <= seq {
				n++
			}
		}
		if n != int(seq) {
			t.Fatalf("%d entries of %d", n, seq)
		}
	}
	wg.Wait()
}

func BenchmarkMemtablePut(b *testing.B) {
	for _, ordered := range []bool{false, true} {
		b.Run(fmt.Sprintf("ordered=%v", ordered), func(b *testing.B) {
			const entries = 400_000
			a, err := memindex.NewArena(128<<20, entries)
			if err != nil {
				b.Fatal(err)
			}
			defer a.Free()
			var m memtable
			value := make([]byte, 100)
			key := make([]byte, 16)
			r := rand.New(rand.NewPCG(1, 1))
			b.ResetTimer()
			for i := range b.N {
				if i%entries == 0 {
					b.StopTimer()
					clear(a.Slots)
					m = memtable{}
					m.init(a, nil, math.MaxUint64)
					m.usesSkiplist = ordered
					b.StartTimer()
				}
				var batch Batch
				for j := range key {
					key[j] = byte(r.Uint32())
				}
				batch.Put(key, value)
				w := prepareBatch(&batch)
				at, links, _ := m.reserve(&w)
				m.apply(&w, at, links, sstable.Seq(i+1))
			}
		})
	}
}

func BenchmarkMemtableOrder(b *testing.B) {
	r := rand.New(rand.NewPCG(1, 1))
	b.Run("random", func(b *testing.B) {
		benchmarkOrder(b, func(int) []byte { return fmt.Appendf(nil, "%016x", r.Uint64()) })
	})
	b.Run("families", func(b *testing.B) {
		benchmarkOrder(b, func(i int) []byte {
			return fmt.Appendf(nil, "%s:%012d", []string{"user", "order"}[i%2], r.IntN(100_000))
		})
	})
}

func benchmarkOrder(b *testing.B, key func(i int) []byte) {
	const entries = 400_000
	db := new(DB)
	a, err := memindex.NewArena(128<<20, entries)
	if err != nil {
		b.Fatal(err)
	}
	defer a.Free()
	m := new(memtable)
	m.init(a, nil, math.MaxUint64)
	db.commit.mem = m
	for i := range entries {
		var batch Batch
		batch.Put(key(i), make([]byte, 100))
		w := prepareBatch(&batch)
		at, links, _ := m.reserve(&w)
		m.apply(&w, at, links, sstable.Seq(i+1))
	}
	m.full.Store(true)
	b.ResetTimer()
	for range b.N {
		if r := m.run.Swap(nil); r != nil {
			r.Free()
		}
		db.sortMemtable(m, 1, nil)
	}
	b.ReportMetric(float64(b.Elapsed().Nanoseconds())/float64(b.N)/entries, "ns/entry")
}

// An idle database releases its spare arenas and the unused part of the active one, and keeps its
// entries.
func TestIdleDatabaseGivesMemoryBack(t *testing.T) {
	mem := vfs.NewMem()
	o := roomyOptions(mem)
	o.MemtableBytes = 4 << 20
	db := mustOpen(t, "data", o)
	value := bytes.Repeat([]byte("v"), 1000)
	put := func(from, to int) {
		for i := from; i < to; i++ {
			if err := db.Put(fmt.Appendf(nil, "%06d", i), value, NoSync); err != nil {
				t.Fatal(err)
			}
		}
	}
	put(0, 10_000)
	if err := db.Flush(); err != nil {
		t.Fatal(err)
	}
	put(10_000, 10_500)
	awaitRest(db)     // else the cleaner may come with an arena
	db.trimmer.stop() // one at a time
	db.trimmer.trim()
	spare := 0
	db.arenas.EachSpare(func(*memindex.Arena) { spare++ })
	if spare != 0 {
		t.Errorf("%d spare arenas", spare)
	}
	a := db.commit.mem.arena
	if at := len(a.Bytes) - 100_000; at < int(db.commit.mem.used) || a.Bytes[at] != 0 {
		t.Error("the unused memory is as it was")
	}
	put(10_500, 14_000)
	for i := range 14_000 {
		got, err := db.Get(fmt.Appendf(nil, "%06d", i))
		if err != nil || !bytes.Equal(got, value) {
			t.Fatalf("%d: %d bytes, %v", i, len(got), err)
		}
	}
	mustClose(t, db)
	db.trimmer.trim() // a timer that was too late for Close
}

// A memtable is sorted again only if it has grown quickly. Otherwise it switches to the skip list,
// or is left alone if it has no new entries.
func TestOrderRequestedAgain(t *testing.T) {
	const space = 150_000 // to sort 4687 entries first
	db := memtableDB(t, space, nil)
	m := db.commit.mem
	put := func(n int) {
		for range n {
			var b Batch
			b.Put(fmt.Appendf(nil, "%d", m.entries*7919%1000), nil)
			if !commitTo(db, &b) {
				t.Fatal("the arena of the test is too small")
			}
		}
	}
	look := func(runs, listed int) {
		t.Helper()
		r := db.sortMemtable(m, db.published.Seq(), nil)
		inList := 0
		for n := m.list.First(); n != 0; n = m.list.Next(n) {
			inList++
		}
		if r.Entries() != runs || inList != listed {
			t.Errorf("%d sorted and %d in the list, want %d and %d", r.Entries(), inList, runs, listed)
		}
	}
	put(100)
	look(100, 0)
	look(100, 0)
	put(100)
	look(200, 0)
	put(10) // a few, and then one at a time
	for n := 210; m.sortWork <= space/resortBytes; n++ {
		look(n, 0)
		put(1)
	}
	n := int(m.entries)
	look(n, 0) // the order is kept from here on
	put(10)
	look(n, 10)
	put(1000)
	look(n, 1010)
}

// A sort waits for commits in progress, because reserved space contains garbage until it is
// written.
func TestOrderAwaitsWhatIsBeingWritten(t *testing.T) {
	db := memtableDB(t, 64<<10, nil)
	m := db.commit.mem
	var first, second Batch
	first.Put([]byte("b"), nil)
	finish := reserveOnly(db, &first)
	second.Put([]byte("a"), nil)
	finishSecond := reserveOnly(db, &second)
	sorted := make(chan *memindex.Run)
	go func() { sorted <- db.sortMemtable(m, 1, nil) }()
	select {
	case r := <-sorted:
		t.Fatalf("sorted %d entries before they were written", len(r.Items))
	case <-time.After(20 * time.Millisecond):
	}
	finish()
	finishSecond()
	if r := <-sorted; len(r.Items) != 2 || string(m.arena.Key(r.Items[0].Node).User) != "a" {
		t.Errorf("%d entries", len(r.Items))
	}
}

// A stale pointer to one memtable does not keep later memtables and their runs in memory.
func TestFlushedMemtablesAreGone(t *testing.T) {
	db := mustOpen(t, "data", roomyOptions(vfs.NewMem()))
	var runs []weak.Pointer[memindex.Run]
	for i := range 20 {
		if err := db.Put(fmt.Appendf(nil, "%d", i), nil, NoSync); err != nil {
			t.Fatal(err)
		}
		db.commit.Lock()
		m := db.commit.mem
		db.commit.Unlock()
		runs = append(runs, weak.Make(db.sortMemtable(m, db.published.Seq(), nil)))
		if err := db.Flush(); err != nil {
			t.Fatal(err)
		}
	}
	awaitRest(db)
	runtime.GC()
	alive := 0
	for _, r := range runs {
		if r.Value() != nil {
			alive++
		}
	}
	if alive > 1 {
		t.Errorf("%d of 20 are still there", alive)
	}
	mustClose(t, db)
}

// Close frees the off-heap run of a memtable that was never flushed, as in a read-only database.
func TestCloseFreesOrderOfMemtable(t *testing.T) {
	mem := vfs.NewMem()
	o := Options{FS: mem}
	db := mustOpen(t, "data", o)
	const entries = 50_000 // enough for an off-heap run on 32-bit platforms too
	for i := range entries {
		if err := db.Put(fmt.Appendf(nil, "%d", i), nil, NoSync); err != nil {
			t.Fatal(err)
		}
	}
	mustClose(t, db)
	o.ReadOnly = true
	db = mustOpen(t, "data", o)
	it := db.NewIter(IterOptions{})
	n := 0
	for range it.All() {
		n++
	}
	state := db.state.Load()
	run := append(state.frozen, state.mem)[0].run.Load()
	if err := it.Close(); err != nil || n != entries || len(run.Memory.Bytes) == 0 {
		t.Fatalf("%d entries, %d bytes, %v", n, len(run.Memory.Bytes), err)
	}
	mustClose(t, db)
	if len(run.Memory.Bytes) != 0 {
		t.Errorf("%d bytes are left", len(run.Memory.Bytes))
	}
}

// A frozen memtable is sorted only once, although iterators ask for sequence numbers beyond its
// last.
func TestFrozenMemtableIsSortedOnce(t *testing.T) {
	db := memtableDB(t, 64<<10, nil)
	m := db.commit.mem
	var b Batch
	b.Put([]byte("k"), nil)
	if !commitTo(db, &b) {
		t.Fatal("the arena of the test is too small")
	}
	m.full.Store(true)
	if a, b := db.sortMemtable(m, 5, nil), db.sortMemtable(m, 6, nil); a != b {
		t.Error("sorted twice")
	}
}

// A cluster member polls its indexes, which are usually empty, while it writes its objects.
func TestIteratorOverOtherKeysDoesNotSortMemtable(t *testing.T) {
	db := mustOpen(t, "db", Options{FS: vfs.NewMem()})
	defer db.Close()
	keys := []string{"\x00", "d", "d1", "\xff1"}
	for _, key := range keys {
		if err := db.Put([]byte(key), nil, NoSync); err != nil {
			t.Fatal(err)
		}
	}
	check := func(lower, upper string) {
		var got []string
		it := db.NewIter(IterOptions{Lower: []byte(lower), Upper: []byte(upper)})
		for ok := it.First(); ok; ok = it.Next() {
			got = append(got, string(it.Key()))
		}
		want := slices.DeleteFunc(slices.Clone(keys), func(k string) bool {
			return k < lower || upper != "" && k >= upper
		})
		if err := it.Close(); err != nil || !slices.Equal(got, want) {
			t.Errorf("[%q, %q) has %q instead of %q: %v", lower, upper, got, want, err)
		}
	}
	check("c", "d")
	check("t1", "t2")
	if db.state.Load().mem.run.Load() != nil {
		t.Error("the memtable was sorted")
	}
	bounds := []string{"", "\x00", "\x01", "c", "c1", "d", "d\x00", "d2", "e", "\xfe", "\xff", "\xff2"}
	for i, lower := range bounds {
		for _, upper := range append(bounds[i+1:], "") {
			check(lower, upper)
		}
	}
}
