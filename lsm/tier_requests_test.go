package lsm

import (
	"bytes"
	"context"
	"errors"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"kvd/lsm/vfs"
)

// undownloaded is a backup whose SSTables are never downloaded in the background.
type undownloaded struct {
	*savedTables
	bytes atomic.Int64 // total size of all reads
}

func (s *undownloaded) AwaitReaders(ctx context.Context) { <-ctx.Done() }

func (s *undownloaded) ReadAt(ctx context.Context, file string, p []byte, off int64) error {
	s.bytes.Add(int64(len(p)))
	return s.savedTables.ReadAt(ctx, file, p, off)
}

// scanCold checks all pairs of a coldDB.
func scanCold(t *testing.T, db *DB, isReverse bool) {
	t.Helper()
	it, n := db.NewIter(IterOptions{}), 0
	start, step := it.First, it.Next
	if isReverse {
		start, step = it.Last, it.Prev
	}
	for ok := start(); ok; ok = step() {
		i := 2 * n
		if n++; isReverse {
			i = 3998 - i
		}
		if !bytes.Equal(it.Key(), coldKey(i)) || n%50 == 0 && !bytes.Equal(it.Value(), coldValue(i)) {
			t.Fatalf("pair %d is %s", n, it.Key())
		}
	}
	if err := it.Close(); err != nil || n != 2000 {
		t.Errorf("%d pairs, %v", n, err)
	}
}

func TestRemoteScanFetchesDataOnce(t *testing.T) {
	store, disk := newMemoryStore(t), vfs.NewMem()
	o := coldOptions(disk, store)
	o.CacheBytes, o.Compaction.TableBytes = -1, 600<<10
	db := coldDB(t, "tiered", o)
	if err := db.Checkpoint("saved"); err != nil {
		t.Fatal(err)
	}
	moveAll(t, db)
	mustClose(t, db)
	saved := &undownloaded{savedTables: restoringDir(t, disk, "saved")}
	for _, o.ReadOnly = range []bool{true, false} {
		for _, isReverse := range []bool{false, true} {
			db := mustOpen(t, "tiered", o)
			scanCold(t, db, isReverse)
			m := db.Metrics().Tier
			if m.FetchedBytes < m.Bytes || m.FetchedBytes > m.Bytes+m.LocalBytes || m.Bytes == 0 {
				t.Errorf("read-only %v, reverse %v: fetched %d bytes of %d",
					o.ReadOnly, isReverse, m.FetchedBytes, m.Bytes)
			}
			mustClose(t, db)

		}
	}
	for _, isReverse := range []bool{false, true} {
		db := mustOpen(t, "d", Options{FS: disk, CacheBytes: -1, ScrubPeriod: -1, Restore: saved})
		scanCold(t, db, isReverse)
		mustClose(t, db)
		if n := saved.bytes.Swap(0); n != saved.Bytes() {
			t.Errorf("restore, reverse %v: fetched %d bytes of %d", isReverse, n, saved.Bytes())
		}
	}
}

// Close releases the readers that are in a request, queued for one, or waiting for another reader's.
func TestCloseReleasesRemoteReaders(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const pairs, limit = 120, 96 // one SSTable per pair; requests in flight
		store, disk := newMemoryStore(t), vfs.NewMem()
		tiered := coldOptions(disk, store)
		tiered.Compaction.TableBytes = 1
		db := mustOpen(t, "tiered", tiered)
		for i := range pairs {
			if err := db.Put(coldKey(i), bytes.Repeat(coldValue(i), 10), NoSync); err != nil {
				t.Fatal(err)
			}
		}
		if err := db.Compact(t.Context(), nil, nil); err != nil {
			t.Fatal(err)
		}
		if err := db.Checkpoint("saved"); err != nil {
			t.Fatal(err)
		}
		saved := &undownloaded{savedTables: restoringDir(t, disk, "saved")}
		moveAll(t, db)
		_, tables := db.countCold()
		mustClose(t, db)

		var requests atomic.Int64
		proceed := make(chan struct{})
		defer close(proceed)
		store.before = func(method, _ string) error {
			if method != "Size" { // the probe at Open, which must not delay Close either
				requests.Add(1)
			}
			<-proceed
			return nil
		}
		saved.before = store.before
		for dir, o := range map[string]Options{"tiered": tiered, "d": restoreOptions(disk, saved)} {
			o.MemtableBytes = 128 << 20 // with less memory, fewer requests are in flight
			db := mustOpen(t, dir, o)
			var group sync.WaitGroup
			for i := range 2 * pairs {
				group.Go(func() {
					if _, err := db.Get(coldKey(i / 2)); !errors.Is(err, ErrClosed) {
						t.Errorf("%s: %v", dir, err)
					}
				})
			}
			synctest.Wait()
			began := time.Now()
			mustClose(t, db)
			group.Wait()
			// Close polls for the readers that are still returning. The clock then advances by one interval
			// of that poll, whereas waiting for a request would take seconds.
			took := time.Since(began)
			if n := requests.Swap(0); n != limit || tables < limit+10 || took > time.Millisecond {
				t.Errorf("%s: %d requests for %d SSTables; Close took %v", dir, n, tables, took)
			}
		}
	})
}

// A read-only database runs no scrub that would drop a corrupt response from the cache.
func TestCorruptResponseIsNotCachedWhenReadOnly(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		_, store, o := coldClosed(t)
		liar := &lyingStore{Store: store}
		o.Tier.Store, o.CacheBytes, o.ReadOnly = liar, -1, true
		db := mustOpen(t, "d", o)
		defer mustClose(t, db)
		liar.lies.Store(1)
		it := db.NewIter(IterOptions{})
		for range it.All() {
		}
		if _, ok := errors.AsType[*CorruptError](it.Close()); !ok {
			t.Fatal("the corrupt response was not detected")
		}
		synctest.Wait()
		scanCold(t, db, false)
	})
}
