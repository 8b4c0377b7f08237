package lsm

import (
	"bytes"
	"errors"
	"fmt"
	"math/rand/v2"
	"runtime"
	"slices"
	"sync"
	"sync/atomic"
	"testing"

	"kvd/lsm/vfs"
	"kvd/sstable"
)

// pageCacheFS imitates an empty page cache. A read is in flight from TryReadAt until ReadAt.
type pageCacheFS struct {
	vfs.FS
	mu        sync.Mutex
	started   map[string]bool
	maxFlight int
	calls     int // of TryReadAt and ReadAt
	fail      error
}

type pageCacheFile struct {
	vfs.File
	fs   *pageCacheFS
	name string
}

func (p *pageCacheFS) Open(name string) (vfs.File, error) {
	f, err := p.FS.Open(name)
	if err != nil {
		return nil, err
	}
	return pageCacheFile{f, p, name}, nil
}

func (f pageCacheFile) TryReadAt(_ []byte, off int64) (filled, started bool) {
	f.fs.mu.Lock()
	defer f.fs.mu.Unlock()
	f.fs.calls++
	f.fs.started[fmt.Sprint(f.name, off)] = true
	f.fs.maxFlight = max(f.fs.maxFlight, len(f.fs.started))
	return false, true
}

func (f pageCacheFile) ReadAt(p []byte, off int64) (int, error) {
	f.fs.mu.Lock()
	defer f.fs.mu.Unlock()
	f.fs.calls++
	if delete(f.fs.started, fmt.Sprint(f.name, off)); f.fs.fail != nil {
		return 0, f.fs.fail
	}
	return f.File.ReadAt(p, off)
}

// loadBlocks writes n pairs that each fill a block, and returns their keys.
func loadBlocks(t *testing.T, db *DB, n int) (keys [][]byte) {
	t.Helper()
	for i := range n {
		keys = append(keys, fmt.Appendf(nil, "key%05d", i))
		if err := db.Put(keys[i], bytes.Repeat(keys[i], 600), NoSync); err != nil {
			t.Fatal(err)
		}
	}
	if err := db.Flush(); err != nil {
		t.Fatal(err)
	}
	return keys
}

func TestMultiGetOverlapsABoundedNumberOfReads(t *testing.T) {
	disk := &pageCacheFS{FS: vfs.NewMem(), started: map[string]bool{}}
	db := mustOpen(t, "data", Options{FS: disk, CacheBytes: -1, ScrubPeriod: -1})
	defer db.Close()
	pauseCompactions(db)
	keys := loadBlocks(t, db, 2*multiGetWindow+10)
	values, err := db.MultiGet(keys)
	if err != nil {
		t.Fatal(err)
	}
	for i, v := range values {
		if !bytes.Equal(v, bytes.Repeat(keys[i], 600)) {
			t.Fatalf("%s has the wrong value", keys[i])
		}
	}
	if disk.maxFlight != multiGetWindow {
		t.Errorf("%d reads were in flight, want %d", disk.maxFlight, multiGetWindow)
	}
	if m := db.Metrics().Cache; m.Misses != uint64(len(keys)) {
		t.Errorf("%d cache misses for %d keys", m.Misses, len(keys))
	}

	disk.fail = errors.New("the disk has failed")
	if values, err := db.MultiGet(keys); !errors.Is(err, disk.fail) || values != nil {
		t.Errorf("MultiGet on a failed disk: %d values, %v", len(values), err)
	}
	if has, err := db.Has(keys[0]); has || !errors.Is(err, disk.fail) {
		t.Errorf("Has on a failed disk: %v, %v", has, err)
	}
}

// MultiGet and Has agree with Get, on the real file system and at a snapshot too.
func TestMultiGetAndHasAgreeWithGet(t *testing.T) {
	db := mustOpen(t, t.TempDir(), Options{CacheBytes: 64 << 10, BlockBytes: 64})
	random := rand.New(rand.NewPCG(1, 2))
	key := func() []byte { return fmt.Appendf(nil, "%03d", random.IntN(300)) }
	type reader interface {
		Get([]byte) ([]byte, error)
		GetTo(dst, key []byte) ([]byte, error)
		Has([]byte) (bool, error)
		MultiGet([][]byte) ([][]byte, error)
	}
	snapshot := db.NewSnapshot()
	for round := range 8 {
		var b Batch
		var keys [][]byte
		for range 100 {
			b.Put(key(), bytes.Repeat(key(), random.IntN(3)))
			b.Delete(key())
			keys = append(keys, key(), key())
		}
		from := key()
		b.DeleteRange(from[:2], append(from[:2:2], '5'))
		err := db.Apply(&b, NoSync)
		if round%2 == 0 {
			err = errors.Join(err, db.Flush())
		}
		if err != nil {
			t.Fatal(err)
		}
		for _, r := range []reader{db, snapshot} {
			values, err := r.MultiGet(keys)
			if err != nil {
				t.Fatal(err)
			}
			for i, k := range keys {
				want, _ := r.Get(k)
				if got, _ := r.GetTo([]byte("dst"), k); string(got) != "dst"+string(want) {
					t.Fatalf("%T, %s: Get %q, GetTo %q", r, k, want, got)
				}
				has, err := r.Has(k)
				if !bytes.Equal(values[i], want) || (values[i] != nil) != (want != nil) ||
					has != (want != nil) || err != nil {
					t.Fatalf("%T, %s: Get %q, MultiGet %q, Has %v, %v", r, k, want, values[i], has, err)
				}
			}
		}
		_ = snapshot.Close()
		if _, err := snapshot.MultiGet(keys); err != ErrClosed {
			t.Errorf("MultiGet of a closed snapshot: %v", err)
		}
		snapshot = db.NewSnapshot()
	}
	if err := errors.Join(snapshot.Close(), db.Close()); err != nil {
		t.Fatal(err)
	}
	if _, err := db.MultiGet(nil); err != ErrClosed {
		t.Errorf("MultiGet after Close: %v", err)
	}
}

// Without range tombstones, most keys take the path for cached blocks. Each of the others has
// something that this path must not overlook.
func TestCachedMultiGetAgreesWithGet(t *testing.T) {
	db := mustOpen(t, "data", Options{FS: vfs.NewMem(), BlockBytes: 128})
	defer mustClose(t, db)
	pauseCompactions(db)
	random := rand.New(rand.NewPCG(1, 2))
	var keys [][]byte
	for i := range 400 {
		keys = append(keys, fmt.Appendf(nil, "%03d", i))
		check(t, db.Put(keys[i], bytes.Repeat(keys[i], i%3), NoSync))
	}

	var snapshots []*Snapshot
	for round := range 8 {
		if round < 6 {
			check(t, db.Flush())
		}
		for range 5 {
			check(t, db.Put(keys[random.IntN(len(keys))], []byte{byte(round)}, NoSync))
			check(t, db.Delete(keys[random.IntN(len(keys))], NoSync))
		}
		snapshots = append(snapshots, db.NewSnapshot())
	}

	for _, s := range slices.Concat(snapshots, snapshots) { // the first pass fills the cache
		values, err := s.MultiGet(keys)
		check(t, err)
		for i, key := range keys {
			want, _ := s.Get(key)
			if !bytes.Equal(values[i], want) || (values[i] == nil) != (want == nil) {
				t.Fatalf("%s: Get %q, MultiGet %q", key, want, values[i])
			}
		}
	}
	for _, s := range snapshots {
		check(t, s.Close())
	}
}

func TestMultiGetReadsOnePointInTime(t *testing.T) {
	db := mustOpen(t, "data", Options{FS: vfs.NewMem(), MemtableBytes: 64 << 10})
	defer db.Close()
	keys := [][]byte{[]byte("a"), []byte("b"), []byte("c")}
	var done atomic.Bool
	var writer sync.WaitGroup
	defer writer.Wait()
	writer.Go(func() {
		defer done.Store(true)
		for i := range 5000 {
			var b Batch
			for _, k := range keys {
				b.Put(k, fmt.Append(nil, i))
			}
			if err := db.Apply(&b, NoSync); err != nil {
				t.Error(err)
				return
			}
		}
	})
	for !done.Load() {
		v, err := db.MultiGet(keys)
		if err != nil || !bytes.Equal(v[0], v[1]) || !bytes.Equal(v[0], v[2]) {
			t.Fatalf("MultiGet returned %q, %v", v, err)
		}
	}
}

// Close waits for a MultiGet in progress, instead of reporting it as an open iterator.
func TestCloseWaitsForMultiGet(t *testing.T) {
	var db *DB
	var armed atomic.Bool
	closed := make(chan error, 1)
	disk := vfs.NewFault(vfs.NewMem(), func(o vfs.Op) error {
		if o.Kind == vfs.OpReadAt && armed.Swap(false) {
			go func() { closed <- db.Close() }()
			for db.multiGets.TryRLock() { // until Close is waiting
				db.multiGets.RUnlock()
				runtime.Gosched()
			}
		}
		return nil
	})
	db = mustOpen(t, "data", Options{FS: disk, ScrubPeriod: -1})
	pauseCompactions(db)
	keys := loadBlocks(t, db, 10)
	db.mu.Lock()
	for len(db.cleanQueue) > 0 || db.cleaning { // the cleaner would wait for the blocked read
		db.work.Wait()
	}
	db.mu.Unlock()
	armed.Store(true)
	if _, err := db.MultiGet(keys); err != nil {
		t.Error(err)
	}
	if err := <-closed; err != nil {
		t.Error(err)
	}
}

func TestMultiGetOfRemoteTables(t *testing.T) {
	var down atomic.Bool
	store := newMemoryStore(t)
	store.before = func(string, string) error {
		if down.Load() {
			return errors.New("the store is down")
		}
		return nil
	}
	db := coldDB(t, "data", coldOptions(vfs.NewMem(), store))
	defer db.Close()
	moveAll(t, db)
	var keys [][]byte
	for i := range 100 {
		keys = append(keys, coldKey(19*i))
	}
	values, err := db.MultiGet(keys)
	if err != nil {
		t.Fatal(err)
	}
	for i, v := range values {
		if i%2 == 0 && !bytes.Equal(v, coldValue(19*i)) || i%2 == 1 && v != nil {
			t.Errorf("%s has the wrong value", keys[i])
		}
	}
	down.Store(true)
	if values, err := db.MultiGet(append(keys, coldKey(3998))); !errors.Is(err, ErrTierAway) || values != nil {
		t.Errorf("MultiGet while the store is down: %d values, %v", len(values), err)
	}
}

// A cold read counted as a miss and a hit, so the hit rate never fell below 50%.
func TestPrefetchAndItsLookupCountOnce(t *testing.T) {
	for _, indexBytes := range []int64{0, -1} {
		disk := &pageCacheFS{FS: vfs.NewMem(), started: map[string]bool{}}
		db := mustOpen(t, "data", Options{FS: disk, IndexBytes: indexBytes, ScrubPeriod: -1})
		defer db.Close()
		pauseCompactions(db)
		keys := loadBlocks(t, db, 50)
		before := db.Metrics().Cache
		db.Hooks().Prefetch(keys, 1<<20)
		for round := range uint64(2) {
			for _, key := range keys {
				value, done, err := db.Hooks().TryGetAtMost(nil, key, sstable.NoLimit)
				if !done || err != nil || !bytes.HasPrefix(value, key) {
					t.Fatalf("%s after its prefetch: done %v, %v", key, done, err)
				}
			}
			if m := db.Metrics().Cache; m.Misses-before.Misses != 50 || m.Hits-before.Hits != 50*round {
				t.Errorf("after %d lookups of each key: %+v, before %+v", round+1, m, before)
			}
		}
	}
}

// A batch looked up each cold key twice, and started its read both times.
func TestColdKeyOfABatchIsLookedUpOnce(t *testing.T) {
	disk := &pageCacheFS{FS: vfs.NewMem(), started: map[string]bool{}}
	db := mustOpen(t, "data", Options{FS: disk, ScrubPeriod: -1})
	defer db.Close()
	pauseCompactions(db)
	keys := loadBlocks(t, db, 40)
	disk.calls = 0
	db.Hooks().Prefetch(keys[:20], 1<<20)
	if _, err := db.MultiGet(keys[20:]); err != nil || disk.calls != 2*len(keys) {
		t.Errorf("%d calls of the file for %d keys: %v", disk.calls, len(keys), err)
	}
}

// Without filters, the first block that a lookup reads often lacks its key.
func TestColdMultiGetAgreesWithGet(t *testing.T) {
	for _, o := range []Options{
		{CacheBytes: -1},
		{CacheBytes: -1, FilterBitsPerKey: -1},
		{CacheBytes: -1, SeparateValues: true},
		{CacheBytes: 32 << 10, SeparateValues: true},
		{CacheBytes: 32 << 10, IndexBytes: -1},
	} {
		o.FS, o.BlockBytes = vfs.NewMem(), 64
		db := mustOpen(t, "data", o)
		defer db.Close()
		pauseCompactions(db)
		random := rand.New(rand.NewPCG(1, 2))
		var keys [][]byte
		for i := range 200 {
			keys = append(keys, fmt.Appendf(nil, "%03d", i))
		}
		var snapshots []*Snapshot
		for range 3 {
			var b Batch
			for i := range 100 {
				b.Put(keys[random.IntN(200)], bytes.Repeat(keys[i], i))
				b.Delete(keys[random.IntN(200)])
			}
			from := random.IntN(180)
			b.DeleteRange(keys[from], keys[from+19])
			if err := errors.Join(db.Apply(&b, NoSync), db.Flush()); err != nil {
				t.Fatal(err)
			}
			snapshots = append(snapshots, db.NewSnapshot())
		}
		for _, s := range snapshots {
			defer s.Close()
			values, err := s.MultiGet(keys)
			if err != nil {
				t.Fatal(err)
			}
			for i, v := range values {
				if want, err := s.Get(keys[i]); !bytes.Equal(v, want) || (v != nil) != (err == nil) {
					t.Fatalf("%+v, %s: MultiGet %q, Get %q, %v", o, keys[i], v, want, err)
				}
			}
		}
	}
}

func TestCorruptBlockOfABatchIsReportedAndNotCached(t *testing.T) {
	disk := vfs.NewMem()
	db := mustOpen(t, "data", Options{FS: disk, ScrubPeriod: -1})
	defer db.Close()
	pauseCompactions(db)
	keys := loadBlocks(t, db, 10)
	table := db.tablesWhere(func(*table) bool { return true })[0]
	file, err := disk.OpenReadWrite(table.name)
	if err != nil {
		t.Fatal(err)
	}
	defer file.Close()
	if _, err := file.WriteAt([]byte("damage"), 20); err != nil {
		t.Fatal(err)
	}
	db.Hooks().Prefetch(keys, 1<<20)
	if !table.sawCorruption.Load() {
		t.Error("Prefetch has not reported the corruption")
	}
	if _, done, _ := db.Hooks().TryGetAtMost(nil, keys[0], sstable.NoLimit); done {
		t.Error("the corrupt block is cached")
	}
	values, err := db.MultiGet(keys)
	if e, ok := errors.AsType[*CorruptError](err); !ok || e.File != table.name || values != nil {
		t.Errorf("MultiGet returned %d values and %v", len(values), err)
	}
}
