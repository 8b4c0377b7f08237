package lsm

import (
	"bytes"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"kvd/lsm/vfs"
)

// scanStory is a database with a model of its contents. It has long stretches of plain puts, which
// an iterator decodes in runs, and a few of everything that must end a run.
type scanStory struct {
	t     *testing.T
	r     *rand.Rand
	db    *DB
	key   func(i int) string
	model map[string]string
}

const scanStoryKeys = 500

// scanKeyShapes map numbers to keys in the same order.
var scanKeyShapes = []func(i int) string{
	func(i int) string { return string([]byte{byte(i >> 8), byte(i)}) },
	func(i int) string { return fmt.Sprintf("%015x0", i) },
	func(i int) string { return fmt.Sprintf("%s%04d", strings.Repeat("prefix/", 6), i) },
	func(i int) string { return fmt.Sprintf("%03d/column/%d", i/7, i%7) }, // neighbors have equal heads
	func(i int) string { return fmt.Sprintf("%03d%s", i, strings.Repeat("s", i*i%151)) },
	func(i int) string { return fmt.Sprintf("%03d%s", i/4, strings.Repeat("\x00", i%4)) },
}

func (s *scanStory) check(err error) {
	s.t.Helper()
	if err != nil {
		s.t.Fatal(err)
	}
}

func (s *scanStory) put(i int) {
	value := fmt.Sprint(s.r.Uint64())[:s.r.IntN(12)]
	s.model[s.key(i)] = value
	s.check(s.db.Put([]byte(s.key(i)), []byte(value), NoSync))
}

// change writes a few stretches of keys, versions and tombstones.
func (s *scanStory) change(rangeTombstones bool) {
	for range 12 {
		i := s.r.IntN(scanStoryKeys)
		switch op := s.r.IntN(10); {
		case op < 3:
			for j := range min(s.r.IntN(50), scanStoryKeys-i) {
				s.put(i + j)
			}
		case op < 6:
			s.put(i)
		case op == 6 && rangeTombstones:
			lower, upper := s.key(i), s.key(i+1+s.r.IntN(8))
			maps.DeleteFunc(s.model, func(k, _ string) bool { return lower <= k && k < upper })
			s.check(s.db.DeleteRange([]byte(lower), []byte(upper), NoSync))
		default:
			delete(s.model, s.key(i))
			s.check(s.db.Delete([]byte(s.key(i)), NoSync))
		}
	}
}

// walk makes random moves and compares each with model. It returns how many moves landed inside a
// run, and how many it made.
func (s *scanStory) walk(newIter func(IterOptions) *Iter, model map[string]string) (inRun, moves int) {
	o := IterOptions{KeysOnly: s.r.IntN(4) == 0}
	if s.r.IntN(2) == 0 {
		o.Lower = []byte(s.key(s.r.IntN(scanStoryKeys / 2)))
	}
	if s.r.IntN(2) == 0 {
		o.Upper = []byte(s.key(scanStoryKeys/2 + s.r.IntN(scanStoryKeys/2)))
	}
	keys := slices.DeleteFunc(slices.Sorted(maps.Keys(model)), func(k string) bool {
		return k < string(o.Lower) || o.Upper != nil && k >= string(o.Upper)
	})
	it, at := newIter(o), 0
	expect := func(move string, ok bool, to int) {
		at = to
		var key, value string
		valid := at >= 0 && at < len(keys)
		if valid {
			if key = keys[at]; !o.KeysOnly {
				value = model[key]
			}
		}
		if ok != valid || it.Valid() != valid || string(it.Key()) != key || string(it.Value()) != value {
			s.t.Fatalf("%s with %+v: %v at %q=%q, want %q=%q", move, o, ok, it.Key(), it.Value(), key, value)
		}
		if moves++; it.n > 1 {
			inRun++
		}
	}
	for range 24 {
		target := []byte(s.key(s.r.IntN(scanStoryKeys)))
		if it.Valid() && s.r.IntN(3) == 0 {
			target = it.Key() // points into the iterator's buffers
		}
		i, _ := slices.BinarySearch(keys, string(target))
		switch s.r.IntN(8) {
		case 0:
			expect("First", it.First(), 0)
		case 1:
			expect("Last", it.Last(), len(keys)-1)
		case 2:
			expect("SeekLT", it.SeekLT(target), i-1)
		default:
			expect("SeekGE", it.SeekGE(target), i)
		}
		isMostlyForward := s.r.IntN(2) == 0
		for n := s.r.IntN(200); n > 0 && it.Valid(); n-- {
			if isTurn := s.r.IntN(25) == 0; isTurn == isMostlyForward {
				expect("Prev", it.Prev(), at-1)
			} else {
				expect("Next", it.Next(), at+1)
			}
		}
	}
	s.check(it.Close())
	return inRun, moves
}

func TestScanRunsAgainstModel(t *testing.T) {
	inRun, moves := 0, 0
	for seed := range 36 {
		if defaultModelSeeds < 1000 && seed%7 != 0 { // under the race detector, one seed per key shape
			continue
		}
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			r := rand.New(rand.NewPCG(uint64(seed), 1))
			o := Options{
				FS: vfs.NewMem(), MemtableBytes: 256 << 10, BlockBytes: 256 << r.IntN(5),
				CacheBytes: 16 << 10 << r.IntN(5),
			}
			s := &scanStory{t, r, mustOpen(t, "db", o), scanKeyShapes[seed%len(scanKeyShapes)], map[string]string{}}
			defer mustClose(t, s.db)
			for i := range scanStoryKeys {
				s.put(i)
			}
			views, models := []func(IterOptions) *Iter{s.db.NewIter}, []map[string]string{s.model}
			for round := range 6 {
				snapshot := s.db.NewSnapshot() // makes SSTables keep older versions
				defer snapshot.Close()
				views, models = append(views, snapshot.NewIter), append(models, maps.Clone(s.model))
				s.change(seed >= 18)
				if round == 2 { // later rounds add level 0 SSTables and a memtable
					s.check(s.db.Compact(t.Context(), nil, nil))
					pauseCompactions(s.db)
				} else if round == 3 || round == 4 {
					s.check(s.db.Flush())
				}
				for i := 0; round >= 2 && i < len(views); i++ {
					n, of := s.walk(views[i], models[i])
					inRun, moves = inRun+n, moves+of
				}
			}
		})
	}
	if inRun < moves/5 {
		t.Fatalf("only %d of %d moves landed in a run", inRun, moves)
	}
}

// iterDB returns a database with n pairs in one SSTable.
func iterDB(t *testing.T, n int, key func(int) string, value []byte) *DB {
	db := mustOpen(t, "db", Options{FS: vfs.NewMem(), MemtableBytes: 1 << 20, BlockBytes: 32 << 10})
	for i := range n {
		if err := db.Put([]byte(key(i)), value, NoSync); err != nil {
			t.Fatal(err)
		}
	}
	if err := db.Compact(t.Context(), nil, nil); err != nil {
		t.Fatal(err)
	}
	return db
}

func TestIterWithoutPairReturnsNil(t *testing.T) {
	db := iterDB(t, 20, scanKeyShapes[1], []byte("value"))
	it := db.NewIter(IterOptions{})
	expectNone := func(state string) {
		t.Helper()
		for range 2 {
			if it.Valid() || it.Key() != nil || it.Value() != nil || it.Next() || it.Prev() {
				t.Fatalf("%s: valid %v at %q=%q", state, it.Valid(), it.Key(), it.Value())
			}
		}
	}
	expectNone("new")
	n := 0
	for it.First(); it.Valid(); it.Next() {
		n++
	}
	expectNone("after the last pair")
	for it.Last(); it.Valid(); it.Prev() {
		n++
	}
	expectNone("before the first pair")
	if n != 40 || !it.First() || it.SeekGE([]byte("z")) {
		t.Fatalf("%d pairs in both directions, at %q", n, it.Key())
	}
	expectNone("after a seek past the end")
	if !it.First() || !it.Next() || !it.Next() || it.Close() != nil {
		t.Fatal(it.Err())
	}
	expectNone("closed inside a run")
	mustClose(t, db)
	if it = db.NewIter(IterOptions{}); it.First() || !errors.Is(it.Err(), ErrClosed) {
		t.Fatal(it.Err())
	}
	expectNone("closed database")
	it = new(Iter)
	expectNone("zero value")
}

func TestScanOfKeysLongerThanRunBuffer(t *testing.T) {
	key := func(i int) string { return fmt.Sprintf("%02d", i) + strings.Repeat("k", i%4*1500) }
	db := iterDB(t, 40, key, nil)
	defer mustClose(t, db)
	it, n := db.NewIter(IterOptions{}), 0
	for k := range it.All() {
		if string(k) != key(n) {
			t.Fatalf("pair %d has a key of %d bytes, %.4q", n, len(k), k)
		}
		n++
	}
	if err := it.Close(); err != nil || n != 40 {
		t.Fatal(n, err)
	}
}

func TestKeysOnlyReturnsNoValues(t *testing.T) {
	db := iterDB(t, 20, scanKeyShapes[1], bytes.Repeat([]byte("v"), 100))
	defer mustClose(t, db)
	it, n := db.NewIter(IterOptions{KeysOnly: true}), 0
	defer it.Close()
	it.c.copiedValue = nil
	for it.First(); it.Valid() && it.Value() == nil; it.Next() {
		n++
	}
	for it.Last(); it.Valid() && it.Value() == nil; it.Prev() {
		n++
	}
	if n != 40 {
		t.Fatalf("value %q after %d pairs", it.Value(), n)
	}
	if it.c.value != nil || it.c.copiedValue != nil {
		t.Fatal("backward iteration copied a value")
	}
}

// TestClosedIterKeepsNoPairs checks that a pooled buffer does not point into freed memory.
func TestClosedIterKeepsNoPairs(t *testing.T) {
	db := iterDB(t, 300, scanKeyShapes[1], []byte("value"))
	defer mustClose(t, db)
	it := db.NewIter(IterOptions{})
	for it.First(); it.Next(); {
	}
	buffer := it.buffer
	if err := it.Close(); err != nil || buffer.runLength != maxRunLength {
		t.Fatalf("runs of %d: %v", buffer.runLength, err)
	}
	for i, pair := range buffer.pairs {
		if pair.Key.User != nil || pair.Value != nil {
			t.Fatalf("pair %d is not cleared", i)
		}
	}
}

// TestRunEndsAtRangeTombstone puts new keys into a deleted range. A snapshot keeps the deleted puts
// in the same block, where only their sequence numbers tell them from the new ones.
func TestRunEndsAtRangeTombstone(t *testing.T) {
	key := scanKeyShapes[1]
	s := &scanStory{
		t: t, r: rand.New(rand.NewPCG(1, 1)), key: key, model: map[string]string{},
		db: iterDB(t, scanStoryKeys/10, func(i int) string { return key(10 * i) }, []byte("deleted")),
	}
	defer mustClose(t, s.db)
	defer s.db.NewSnapshot().Close()
	s.check(s.db.DeleteRange([]byte(key(0)), []byte(key(scanStoryKeys)), NoSync))
	for i := range scanStoryKeys {
		if i%10 != 0 {
			s.put(i)
		}
	}
	s.check(s.db.Compact(t.Context(), nil, nil))
	if inRun, _ := s.walk(s.db.NewIter, s.model); inRun == 0 {
		t.Fatal("no move landed in a run")
	}
}

func TestClosedIteratorReportsAnError(t *testing.T) {
	db := txnDB(t, vfs.NewMem(), "a", "b")
	snap, tx, batch := db.NewSnapshot(), beginTxn(t, db), db.NewIndexedBatch()
	defer snap.Close()
	for _, newIter := range []func(IterOptions) *Iter{db.NewIter, snap.NewIter, tx.NewIter, batch.NewIter} {
		for _, move := range []func(*Iter) bool{(*Iter).First, (*Iter).Last, (*Iter).Next, (*Iter).Prev,
			func(it *Iter) bool { return it.SeekGE(nil) }, func(it *Iter) bool { return it.SeekLT([]byte("z")) }} {
			it := newIter(IterOptions{})
			it.First()
			check(t, errors.Join(it.Close(), it.Err(), it.Close())) // none of these is a misuse
			if move(it) || it.Err() != ErrClosed {
				t.Errorf("a move after Close reports %v", it.Err())
			}
		}
	}
}

func TestIterReportsExpiry(t *testing.T) {
	db := mustOpen(t, "d", Options{FS: vfs.NewMem()})
	defer mustClose(t, db)
	want := make(map[string]time.Time)
	for i := range 500 {
		key := fmt.Appendf(nil, "key%03d", i)
		if i%23 < 2 {
			want[string(key)] = time.Now().Add(time.Hour)
			check(t, db.PutExpiring(key, key, want[string(key)], NoSync))
		} else {
			check(t, db.Put(key, key, NoSync))
		}
	}

	for _, keysOnly := range []bool{false, false, true} { // the first reads the memtable
		it := db.NewIter(IterOptions{KeysOnly: keysOnly})
		for _, moves := range [][2]func() bool{{it.First, it.Next}, {it.Last, it.Prev}} {
			for ok := moves[0](); ok; ok = moves[1]() {
				if got := it.Expiry(); !got.Equal(want[string(it.Key())]) {
					t.Fatalf("%s expires at %v", it.Key(), got)
				}
			}
		}
		check(t, errors.Join(it.Close(), db.Flush()))
	}
}
