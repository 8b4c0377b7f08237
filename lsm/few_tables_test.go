package lsm

import (
	"bytes"
	"fmt"
	"math"
	"runtime"
	"testing"
	"testing/synctest"
	"time"

	"kvd/cmd/kvprove/testform"
	"kvd/compaction"
	"kvd/lsm/internal/manifest"
	"kvd/lsm/vfs"
)

func tablesOf(m Metrics) (n int) {
	for _, l := range m.Levels {
		n += l.Tables
	}
	return n
}

// awaitMetrics waits until done is true of the metrics.
func awaitMetrics(t *testing.T, db *DB, what string, done func(m Metrics) bool) {
	t.Helper()
	for deadline := time.Now().Add(time.Minute); !done(db.Metrics()); {
		if time.Now().After(deadline) {
			t.Fatalf("not within a minute: %s: %v", what, db.Metrics())
		}
		time.Sleep(5 * time.Millisecond)
	}
}

// With keys written in order, the SSTables of many flushes are merged, so they do not use a file
// descriptor each.
func TestFewTablesOfManyFlushes(t *testing.T) {
	testform.Slow(t)
	const flushes = 200
	for name, key := range map[string]func(i int) int{
		"ascending":  func(i int) int { return i },
		"descending": func(i int) int { return flushes - i },
	} {
		for _, compact := range []bool{false, true} {
			t.Run(fmt.Sprint(name, " compact=", compact), func(t *testing.T) {
				db, err := Open(t.TempDir(), Options{})
				if err != nil {
					t.Fatal(err)
				}
				defer db.Close()
				for i := range flushes {
					if err := db.Put(fmt.Appendf(nil, "%04d", key(i)), []byte("v"), NoSync); err != nil {
						t.Fatal(err)
					}
					if err := db.Flush(); err != nil {
						t.Fatal(err)
					}
				}
				maximum := 10
				if compact {
					maximum = 1
					if err := db.Compact(t.Context(), nil, nil); err != nil {
						t.Fatal(err)
					}
				}
				awaitMetrics(t, db, "few tables", func(m Metrics) bool { return tablesOf(m) <= maximum })
			})
		}
	}
}

// A short-lived program that leaves one SSTable per run does not accumulate them.
func TestFewTablesOfShortRuns(t *testing.T) {
	testform.Slow(t)
	dir := t.TempDir()
	for i := range 50 {
		db, err := Open(dir, Options{})
		if err != nil {
			t.Fatal(err)
		}
		if err := db.Put(fmt.Appendf(nil, "%04d", i), []byte("v"), NoSync); err != nil {
			t.Fatal(err)
		}
		if n := tablesOf(db.Metrics()); n > 20 {
			t.Errorf("%d tables after %d runs", n, i)
		}
		if err := db.Close(); err != nil {
			t.Fatal(err)
		}
	}
}

// With keys written in order, SSTables are moved to the bottom level without being rewritten, so
// the flush must compress them.
func TestKeysInOrderAreCompressed(t *testing.T) {
	testform.Slow(t)
	var size [2]uint64
	for i, step := range []int{1, 7919} {
		db, err := Open(t.TempDir(), Options{MemtableBytes: 1 << 20})
		if err != nil {
			t.Fatal(err)
		}
		value := bytes.Repeat([]byte("a line of a log "), 16)
		const pairs = 40_000
		for n := range pairs {
			key := fmt.Appendf(nil, "%08d", n*step%pairs)
			if err := db.Put(key, value, NoSync); err != nil {
				t.Fatal(err)
			}
		}
		if err := db.Compact(t.Context(), nil, nil); err != nil {
			t.Fatal(err)
		}
		for _, l := range db.Metrics().Levels {
			size[i] += l.Bytes
		}
		if err := db.Close(); err != nil {
			t.Fatal(err)
		}
	}
	if size[0] > size[1]*5/4 {
		t.Errorf("in order they take %d bytes, shuffled %d", size[0], size[1])
	}
}

// manyTables returns a compacted database with the keys coldKey(0) to coldKey(pairs-1), and its
// options.
func manyTables(t *testing.T, pairs int, tableBytes uint64) (*DB, Options) {
	o := Options{FS: vfs.NewMem(), MemtableBytes: 4 << 20, ScrubPeriod: -1, BlockBytes: 256,
		Compression: NoCompression, Compaction: compaction.Config{TableBytes: tableBytes}}
	db := mustOpen(t, "data", o)
	for _, n := range []int{1, pairs} { // the overlap prevents a trivial move
		for i := range n {
			check(t, db.Put(coldKey(i), make([]byte, 100), NoSync))
		}
		check(t, db.Flush())
	}
	check(t, db.Compact(t.Context(), nil, nil))
	return db, o
}

// slowOpenFS takes a millisecond to open a file.
type slowOpenFS struct{ vfs.FS }

func (fs slowOpenFS) Open(name string) (vfs.File, error) {
	time.Sleep(time.Millisecond)
	return fs.FS.Open(name)
}

func TestOpenOverlapsItsReads(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		db, o := manyTables(t, 1500, 1<<10)
		mustClose(t, db)
		o.FS, o.ReadOnly = slowOpenFS{o.FS}, true
		began := time.Now()
		db = mustOpen(t, "data", o)
		defer mustClose(t, db)
		if took, n := time.Since(began), tablesOf(db.Metrics()); took > time.Duration(n)*time.Millisecond/4 {
			t.Errorf("Open took %v for %d SSTables", took, n)
		}
	})
}

// Allocated bytes are a proxy for CPU time, which depends on the machine.
func TestFlushAndMetricsDoNotVisitAllTables(t *testing.T) {
	allocated := func(pairs int) (minimum uint64) {
		db, _ := manyTables(t, pairs, 1<<10)
		defer mustClose(t, db)
		pauseCompactions(db)
		minimum = math.MaxUint64
		for range 5 {
			var before, after runtime.MemStats
			runtime.ReadMemStats(&before)
			check(t, db.install(&manifest.Edit{}, nil))
			db.Metrics()
			runtime.ReadMemStats(&after)
			minimum = min(minimum, after.TotalAlloc-before.TotalAlloc)
		}
		return minimum
	}
	if few, many := allocated(20), allocated(4000); many > few+4<<10 {
		t.Errorf("an edit and Metrics allocate %d bytes with few SSTables, and %d with many", few, many)
	}
}

func TestTotalsFollowEdits(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		db, _ := manyTables(t, 300, 1<<10)
		defer mustClose(t, db)
		db.scrub.beginPass()
		for i := range 20 {
			check(t, db.Put(coldKey(i*70%400), make([]byte, i*300%2000), NoSync))
			check(t, db.Compact(t.Context(), coldKey(0), coldKey(200)))
			synctest.Wait()
			v, due := db.state.Load().version, int64(0)
			for level, tables := range v.tables {
				got, want := v.totals[level], levelTotals{}
				for _, table := range tables {
					want.add(table, 1)
					due += db.scrub.bytesDue(table)
				}
				if len(tables) > 0 && got.largest.meta.Bytes == want.largest.meta.Bytes {
					want.largest = got.largest
				}
				if got != want {
					t.Fatalf("level %d has the totals %+v, want %+v", level, got, want)
				}
			}
			if db.scrub.bytesLeft != due {
				t.Fatalf("%d bytes are left to scrub, want %d", db.scrub.bytesLeft, due)
			}
		}
	})
}

func TestIndexMemoryFollowsReads(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const pairs, hot = 3000, 300
		db, o := manyTables(t, pairs, 32<<10)
		synctest.Wait()
		o.IndexBytes = db.Metrics().Cache.PinnedBytes / 2
		mustClose(t, db)
		db = mustOpen(t, "data", o)
		defer mustClose(t, db)
		for first := 0; first < pairs; first += 2 * hot {
			for range 20 {
				it := db.NewIter(IterOptions{}) // its reader may be replaced
				it.First()
				for i := range hot {
					_, err := db.Get(coldKey(first + i))
					check(t, err)
				}
				time.Sleep(10 * time.Millisecond)
				if !it.SeekGE(coldKey(5)) {
					t.Error("an open iterator lost a key")
				}
				check(t, it.Close())
			}
			table := db.tablesWhere(func(t *table) bool { return t.covers(coldKey(first + hot/2)) })[0]
			if !table.hasFilter() {
				t.Errorf("the SSTable with the keys after %d is still paged", first)
			}
		}
		check(t, db.Check())
	})
}
