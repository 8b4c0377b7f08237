package lsm

import (
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"path/filepath"
	"runtime"
	"slices"
	"sync"
	"sync/atomic"
	"testing"

	"kvd/cmd/kvprove/testform"
	"kvd/compaction"
	"kvd/lsm/internal/datadir"
	"kvd/lsm/vfs"
)

func rangeKey(i int) []byte { return fmt.Appendf(nil, "key%06d", i) }

// loadRangeKeys writes n keys and compacts them. Background compactions stay paused.
func loadRangeKeys(t *testing.T, db *DB, n int) {
	t.Helper()
	pauseCompactions(db)
	var b Batch
	for i := range n {
		b.Put(rangeKey(i), fmt.Appendf(nil, "%040d", i))
	}
	check(t, db.Apply(&b, NoSync), db.Compact(t.Context(), nil, nil))
}

// tableFault returns a file system that calls read before each read of an SSTable.
func tableFault(read func(name string) error) vfs.FS {
	return vfs.NewFault(vfs.NewMem(), func(op vfs.Op) error {
		kind, _ := datadir.ParseName(filepath.Base(op.Name))
		if op.Kind == vfs.OpReadAt && kind == datadir.FileTable {
			return read(op.Name)
		}
		return nil
	})
}

// deleteMiddle deletes all but the first and last of n keys, in a batch that also writes one of them.
func deleteMiddle(t *testing.T, db *DB, n int) {
	t.Helper()
	var b Batch
	b.DeleteRange(rangeKey(1), rangeKey(n-1))
	b.Put(rangeKey(n/2), nil)
	check(t, db.Apply(&b, Sync))
}

type rangeReader interface {
	Get(key []byte) ([]byte, error)
	NewIter(o IterOptions) *Iter
}

// readAroundDeletion reads in every way after deleteMiddle.
func readAroundDeletion(t *testing.T, r rangeReader, n int) {
	t.Helper()
	want := string(slices.Concat(rangeKey(0), rangeKey(n/2), rangeKey(n-1)))
	if got := keysOf(t, r.NewIter(IterOptions{})); got != want {
		t.Errorf("%q, want %q", got, want)
	}
	if got := keysOf(t, r.NewIter(IterOptions{Lower: rangeKey(n / 8), Upper: rangeKey(n / 4)})); got != "" {
		t.Errorf("%q within the deleted range", got)
	}
	it := r.NewIter(IterOptions{})
	if !it.SeekGE(rangeKey(n/4)) || !it.Prev() || !it.SeekLT(rangeKey(n-9)) || !it.Next() ||
		string(it.Key()) != string(rangeKey(n-1)) {
		t.Error("seeks into the deleted range failed")
	}
	check(t, it.Close())
	for i := 1; i < n-1; i += 37 {
		if _, err := r.Get(rangeKey(i)); !errors.Is(err, ErrNotFound) && i != n/2 {
			t.Errorf("key %d: %v", i, err)
		}
	}
}

func TestDeletedRangesAreNotRead(t *testing.T) {
	const n, maxReads = 3000, 20 // the keys fill about 500 blocks
	for name, tableBytes := range map[string]uint64{"one SSTable": 1 << 20, "many SSTables": 2 << 10} {
		t.Run(name, func(t *testing.T) {
			var reads atomic.Int64
			o := Options{CacheBytes: -1, BlockBytes: 256, MemtableBytes: 1 << 20,
				FS:         tableFault(func(string) error { reads.Add(1); return nil }),
				Compaction: compaction.Config{TableBytes: tableBytes}}
			db := mustOpen(t, "data", o)
			loadRangeKeys(t, db, n)
			loadRangeKeys(t, db, n) // the first compaction only moves the SSTable
			measure := func(when string, r rangeReader) {
				was := reads.Load()
				if readAroundDeletion(t, r, n); reads.Load()-was > maxReads {
					t.Errorf("%s: %d reads", when, reads.Load()-was)
				}
			}
			before := db.NewSnapshot()
			deleteMiddle(t, db, n)
			measure("in the memtable", db)
			after := db.NewSnapshot()
			check(t, db.Flush(), db.Checkpoint("copy"))
			measure("flushed", db)
			check(t, db.DeleteRange(nil, nil, NoSync))
			measure("snapshot", after)
			check(t, before.Close(), after.Close(), db.Close())
			o.ReadOnly = true
			db = mustOpen(t, "copy", o)
			measure("reopened", db)
			mustClose(t, db)
		})
	}
}

// Reads and compactions succeed although every SSTable within the deleted range is unreadable, and
// Compact removes those SSTables even if they are quarantined.
func TestCoveredTablesAreNeverRead(t *testing.T) {
	const n = 1000
	var covered atomic.Pointer[[]string]
	o := tinyOptions(tableFault(func(name string) error {
		if names := covered.Load(); names != nil && slices.Contains(*names, filepath.Base(name)) {
			return errors.New("read a covered SSTable")
		}
		return nil
	}))
	o.CacheBytes, o.Compaction.TableBytes = -1, 1<<10
	db := mustOpen(t, "data", o)
	defer mustClose(t, db)
	loadRangeKeys(t, db, n)
	loadRangeKeys(t, db, n)
	var names []string
	inner := func(t *table) bool { return !t.covers(rangeKey(0)) && !t.covers(rangeKey(n-1)) }
	for i, table := range db.tablesWhere(inner) {
		names = append(names, filepath.Base(table.name))
		if i%2 == 0 {
			db.scrub.quarantine(table, &CorruptError{File: table.name})
		}
	}
	if covered.Store(&names); len(names) < 4 {
		t.Fatalf("only %d covered SSTables", len(names))
	}
	deleteMiddle(t, db, n)
	readAroundDeletion(t, db, n)
	check(t, db.Compact(t.Context(), nil, nil))
	readAroundDeletion(t, db, n)
	if awaitRest(db); db.Metrics().Damaged > 0 {
		t.Errorf("%d SSTables are still quarantined", db.Metrics().Damaged)
	}
}

func TestDeletedRangesAreNotFetched(t *testing.T) {
	const n = 1000
	var mu sync.Mutex
	store, fetched := newMemoryStore(t), map[string]bool{}
	store.before = func(method, name string) error {
		mu.Lock()
		defer mu.Unlock()
		if method == "ReadAt" {
			fetched[name] = true
		}
		return nil
	}
	o := coldOptions(vfs.NewMem(), store)
	o.BlockBytes, o.Compaction.TableBytes = 256, 1<<10
	db := mustOpen(t, "data", o)
	defer mustClose(t, db)
	loadRangeKeys(t, db, n)
	loadRangeKeys(t, db, n)
	moveAll(t, db)
	objects := store.count()
	mu.Lock()
	clear(fetched)
	mu.Unlock()
	deleteMiddle(t, db, n)
	readAroundDeletion(t, db, n)
	check(t, db.Compact(t.Context(), nil, nil))
	readAroundDeletion(t, db, n)
	mu.Lock()
	defer mu.Unlock()
	if objects < 4 || len(fetched) != 2 {
		t.Errorf("read %d of %d objects, want the first and the last", len(fetched), objects)
	}
}

// Snapshots agree with a model while many range tombstones overlap each other, with newer keys within
// them in all levels.
func TestSkippingRangesAgainstModel(t *testing.T) {
	const keys = 120
	type reader struct {
		*Snapshot
		live map[int]bool
	}
	for _, seed := range []uint64{0, 2, 7} { // also the number of snapshots that stay open
		r := rand.New(rand.NewPCG(seed, 5))
		o := tinyOptions(vfs.NewMem())
		o.BlockBytes, o.Compaction.TableBytes = 64, 512
		db, live := mustOpen(t, "data", o), map[int]bool{}
		pauseCompactions(db)
		var readers []reader
		for step := range 64 {
			var b Batch
			for range 1 + r.IntN(3) {
				from, put := r.IntN(keys), r.IntN(2) == 0
				to := min(from+1+r.IntN(1+r.IntN(60)), keys)
				if !put {
					b.DeleteRange(rangeKey(from), rangeKey(to))
				}
				for k := from; k < to; k++ {
					if live[k] = put; put {
						b.Put(rangeKey(k), nil)
					}
				}
			}
			check(t, db.Apply(&b, NoSync))
			readers = append(readers, reader{db.NewSnapshot(), maps.Clone(live)})
			if r.IntN(3) == 0 {
				check(t, db.Flush())
			}
			if step%8 == 7 {
				check(t, db.Compact(t.Context(), rangeKey(r.IntN(keys)), nil))
			}
			i, from := r.IntN(len(readers)), r.IntN(keys)
			for _, s := range []reader{readers[i], readers[len(readers)-1]} {
				to, want := from+1+r.IntN(keys), ""
				for k := from; k < to; k++ {
					if _, err := s.Get(rangeKey(k)); (err == nil) != s.live[k] {
						t.Fatalf("seed %d, step %d: key %d: %v", seed, step, k, err)
					} else if err == nil {
						want += string(rangeKey(k))
					}
				}
				if got := keysOf(t, s.NewIter(IterOptions{Lower: rangeKey(from), Upper: rangeKey(to)})); got != want {
					t.Fatalf("seed %d, step %d: %q, want %q", seed, step, got, want)
				}
			}
			if len(readers) > int(seed) {
				check(t, readers[i].Close())
				readers = slices.Delete(readers, i, i+1)
			}
		}
		for _, s := range readers {
			check(t, s.Close())
		}
		check(t, db.Compact(t.Context(), nil, nil), db.Check(), db.Close())
	}
}

// Operations that merged all range tombstones or copied the list of snapshots would allocate in
// proportion to their number.
func TestWorkDoesNotGrowWithTombstonesAndSnapshots(t *testing.T) {
	if testform.Race {
		t.Skip("sync.Pool drops items at random under the race detector")
	}
	measure := func(n int) map[string]uint64 {
		db := mustOpen(t, "data", Options{FS: vfs.NewMem(), MemtableBytes: 1 << 20})
		defer mustClose(t, db)
		loadRangeKeys(t, db, 3*n)
		var open []*Snapshot
		for i := range n {
			open = append(open, db.NewSnapshot())
			at := 3 * (i * 1777 % n)
			check(t, db.DeleteRange(rangeKey(at), rangeKey(at+2), NoSync))
		}
		check(t, db.Flush())
		for _, s := range open[:n/2] { // half of the tombstones become stable
			check(t, s.Close())
		}
		minimum := map[string]uint64{}
		for round := range 8 {
			for _, op := range []struct {
				name string
				do   func()
			}{
				{"DeleteRange", func() { check(t, db.DeleteRange(rangeKey(round), rangeKey(round+1), NoSync)) }},
				{"Metrics", func() { db.Metrics() }},
				{"NewIter", func() { check(t, open[n-1].NewIter(IterOptions{}).Close()) }},
				{"Flush", func() { check(t, db.Flush()) }},
				{"picking", func() {
					db.mu.Lock()
					defer db.mu.Unlock()
					db.compactor.picker.PickDrop(&db.state.Load().version.levels, db.compactor.limitsLocked())
				}},
			} {
				awaitRest(db)
				var before, after runtime.MemStats
				runtime.ReadMemStats(&before)
				op.do()
				runtime.ReadMemStats(&after)
				if bytes := after.TotalAlloc - before.TotalAlloc; round == 0 || bytes < minimum[op.name] {
					minimum[op.name] = bytes
				}
			}
		}
		for _, s := range open[n/2:] {
			check(t, s.Close())
		}
		return minimum
	}
	few, many := measure(100), measure(1500)
	for name, bytes := range many {
		if bytes > 2*few[name]+8<<10 {
			t.Errorf("%s allocates %d bytes with 1500 tombstones and %d with 100", name, bytes, few[name])
		}
	}
}
