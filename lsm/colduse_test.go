package lsm

import (
	"context"
	"errors"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"kvd/compaction"
	"kvd/lsm/tier"
	"kvd/lsm/vfs"
	"kvd/sstable"
)

// wideColdDB has one table of 12 MB at the deepest level, in which key i is at i/12000 of it.
func wideColdDB(t *testing.T, o Options) *DB {
	t.Helper()
	o.Compaction = compaction.Config{TableBytes: 64 << 20}
	o.CacheBytes = -1
	db := mustOpen(t, "d", o)
	for i := range 24_000 {
		if err := db.Put(coldKey(i), coldValue(i), NoSync); err != nil {
			t.Fatal(err)
		}
	}
	if err := db.Compact(t.Context(), nil, nil); err != nil {
		t.Fatal(err)
	}
	return db
}

// Keys that are read often lie among others that nobody reads. Where they are few the table moves,
// and what is read of it is still here, with the store or without it; where they are a sixteenth of
// it, or are read so often that the table would come back, it stays.
func TestColdTableWithHotKeys(t *testing.T) {
	read := func(t *testing.T, db *DB, times int, keys ...int) {
		t.Helper()
		for range times {
			for _, i := range keys {
				if got, err := db.Get(coldKey(i)); err != nil || string(got) != string(coldValue(i)) {
					t.Fatalf("key %d: %d bytes, %v", i, len(got), err)
				}
			}
		}
	}
	for name, c := range map[string]struct {
		times int
		keys  []int
		moves bool
	}{
		"two places":             {10, []int{300, 301, 20_000}, true},
		"a sixteenth":            {1, []int{0, 2000, 5000, 9000, 15_000}, false},
		"one, again and again":   {3000, []int{300}, false},
		"none":                   {0, nil, true},
		"one that stays by rule": {0, nil, false},
	} {
		t.Run(name, func(t *testing.T) {
			store := newMemoryStore(t)
			fails := c.moves
			store.before = func(method, _ string) error {
				if method == "Put" && fails {
					return errors.New("away")
				}
				return nil
			}
			o := coldOptions(vfs.NewMem(), store)
			if name == "one that stays by rule" {
				o.Tier.Upper = coldKey(23_999)
			}
			db := wideColdDB(t, o)
			defer func() { mustClose(t, db) }()
			db.agedAtOpen.Add(seconds(later))
			read(t, db, c.times, c.keys...)
			if err := db.moveTables(t.Context(), db.age()); err == nil && fails {
				t.Fatal("the store did not fail")
			}
			fails = false // a table that was read to be moved is not one that is read
			if err := db.moveTables(t.Context(), db.age()); err != nil {
				t.Fatal(err)
			}
			cold, all := db.countCold()
			if isOut := cold == all; isOut != c.moves {
				t.Fatalf("%d of %d tables have moved", cold, all)
			}
			if !c.moves {
				return
			}
			store.before = func(string, string) error { return errors.New("away") }
			read(t, db, 1, c.keys...)
			if _, err := db.Get(coldKey(12_000)); !errors.Is(err, ErrTierAway) {
				t.Errorf("a cold key without the store: %v", err)
			}
			store.before = nil
		})
	}
}

// silentStore does not answer until it is told to.
type silentStore struct {
	asked   atomic.Int64
	bytes   atomic.Int64 // that all requests were for
	answers atomic.Bool
}

func (s *silentStore) ReadAt(ctx context.Context, name string, p []byte, off int64) error {
	s.asked.Add(1)
	s.bytes.Add(int64(len(p)))
	if s.answers.Load() {
		return nil
	}
	<-ctx.Done()
	return ctx.Err()
}

// All who read what a silent store has took ten seconds each: a node had nobody left for the rest.
func TestColdStoreThatIsSilentHoldsUpOne(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		store := new(silentStore)
		c := &chunkCache{store: store, ctx: t.Context(), epoch: time.Now().Add(-1)}
		ask := func() error { return c.request("x", make([]byte, 1), 0, false) }
		first := make(chan error)
		for range 2 {
			go func() { first <- ask() }()
			time.Sleep(silentAfter + 1)
		}
		for range 100 {
			if err := ask(); !errors.Is(err, ErrTierAway) {
				t.Fatal(err)
			}
		}
		if n := store.asked.Load(); n != 2 {
			t.Errorf("%d requests", n)
		}
		for range 2 {
			if err := <-first; !errors.Is(err, ErrTierAway) {
				t.Fatal(err)
			}
		}
		store.answers.Store(true)
		for range 2 {
			if err := ask(); err != nil {
				t.Error(err)
			}
		}
	})
}

// refusingStore says after a while that it is busy, as one does that was asked several times.
type refusingStore struct{ serves atomic.Bool }

func (s *refusingStore) ReadAt(context.Context, string, []byte, int64) error {
	if s.serves.Load() {
		return nil
	}
	time.Sleep(time.Second)
	return tier.ErrAway
}

// All who read what a busy store has took as long as it was asked again and again: it had answered.
func TestColdStoreThatRefusesHoldsUpOne(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		store := new(refusingStore)
		c := &chunkCache{store: store, ctx: t.Context(), epoch: time.Now().Add(-1)}
		ask := func() error { return c.request("x", make([]byte, 1), 0, false) }
		for range 3 {
			if err := ask(); !errors.Is(err, ErrTierAway) {
				t.Fatal(err)
			}
		}
		first := make(chan error)
		go func() { first <- ask() }()
		synctest.Wait()
		began := time.Now()
		for range 100 {
			if err := ask(); !errors.Is(err, ErrTierAway) {
				t.Fatal(err)
			}
		}
		if took := time.Since(began); took > 0 {
			t.Errorf("100 reads took %v", took)
		}
		<-first
		store.serves.Store(true)
		time.Sleep(refusedFor)
		if err := ask(); err != nil || c.isSilent() {
			t.Errorf("a store that serves again: %v", err)
		}
	})
}

// Who waited for a request of somebody else waited as long as that.
func TestColdReadersOfOneChunkGiveUpTogether(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := &chunkCache{store: new(silentStore), ctx: t.Context(), epoch: time.Now().Add(-1),
			chunks: map[chunkID]*chunk{}}
		read := func() error {
			_, err := c.readSome(sstable.ObjectID{}, "x", chunkBytes, make([]byte, 1), 0, false)
			return err
		}
		first := make(chan error)
		go func() { first <- read() }()
		synctest.Wait()
		began := time.Now()
		if err := read(); !errors.Is(err, ErrTierAway) || time.Since(began) > silentAfter {
			t.Errorf("%v after %v", err, time.Since(began))
		}
		<-first
	})
}

// slowStore takes long for one object.
type slowStore struct{}

func (slowStore) ReadAt(_ context.Context, name string, _ []byte, _ int64) error {
	if name == "slow" {
		time.Sleep(3 * silentAfter)
	}
	return nil
}

// Who waited for a slow chunk was told that the store is away, while it answered others.
func TestColdReadersOfASlowChunk(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := &chunkCache{store: slowStore{}, ctx: t.Context(), epoch: time.Now().Add(-1),
			chunks: map[chunkID]*chunk{}}
		read := func() error {
			_, err := c.readSome(sstable.ObjectID{}, "slow", chunkBytes, make([]byte, 1), 0, false)
			return err
		}
		errs := make(chan error)
		for range 3 {
			go func() { errs <- read() }()
		}
		synctest.Wait()
		if err := c.request("another", make([]byte, 1), 0, false); err != nil {
			t.Error(err)
		}
		for range 3 {
			if err := <-errs; err != nil {
				t.Error(err)
			}
		}
	})
}

// A node that joined read a cold table by a request for each 256 KiB. A scan asks for more each
// time, and a look at one key for no more than that.
func TestColdScanReadsAhead(t *testing.T) {
	store := newMemoryStore(t)
	db := wideColdDB(t, coldOptions(vfs.NewMem(), store))
	defer func() { mustClose(t, db) }()
	db.agedAtOpen.Add(seconds(later))
	if err := db.moveTables(t.Context(), db.age()); err != nil {
		t.Fatal(err)
	}
	store.count()
	if _, err := db.Get(coldKey(23_000)); err != nil || store.count() != 1 {
		t.Error("a Get is not one request:", err)
	}
	before := db.Metrics().Tier
	for from := 0; from < 24_000; from += 100 { // as pages are read
		it := db.NewIter(IterOptions{Lower: coldKey(from), Upper: coldKey(from + 100)})
		n := 0
		for ok := it.First(); ok; ok = it.Next() {
			n++
		}
		if err := it.Close(); err != nil || n != 100 {
			t.Fatalf("%d pairs from %d on, %v", n, from, err)
		}
	}
	chunks := int(before.Bytes / chunkBytes)
	if n := store.count(); n > chunks/4 {
		t.Errorf("%d requests for %d chunks", n, chunks)
	}
}

// Each merge that was tried left megabytes with a directory that hung.
func TestColdLargeReadsOfASilentStore(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		store := new(silentStore)
		c := &chunkCache{store: store, ctx: t.Context(), epoch: time.Now().Add(-1)}
		read := func() error {
			return c.readAt(sstable.ObjectID{}, "x", 4*bulkBytes, make([]byte, 4*bulkBytes), 0, false)
		}
		for range 10 {
			if err := read(); !errors.Is(err, ErrTierAway) {
				t.Fatal(err)
			}
			time.Sleep(awayPause)
		}
		if n := store.bytes.Load(); n >= 5*bulkBytes {
			t.Errorf("%d bytes were asked for", n)
		}
		store.answers.Store(true)
		if err := read(); err != nil || store.bytes.Load() < 8*bulkBytes {
			t.Errorf("%d bytes were asked for in the end, %v", store.bytes.Load(), err)
		}
	})
}
