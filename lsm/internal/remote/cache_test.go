package remote

import (
	"context"
	"errors"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"kvd/lsm/tier"
	"kvd/sstable"
)

// silentStore does not respond until it is told to.
type silentStore struct {
	requested atomic.Int64
	bytes     atomic.Int64 // that all requests were for
	responds  atomic.Bool
}

func (s *silentStore) ReadAt(ctx context.Context, name string, p []byte, off int64) error {
	s.requested.Add(1)
	s.bytes.Add(int64(len(p)))
	if s.responds.Load() {
		return nil
	}
	<-ctx.Done()
	return ctx.Err()
}

// While a store does not respond, only one reader waits for it. Otherwise all of a node's workers
// would block for the request timeout.
func TestUnresponsiveStoreBlocksOneReader(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		store := new(silentStore)
		c := memoryCache(t.Context(), store)
		request := func() error { return c.Request("x", make([]byte, 1), 0, false) }
		first := make(chan error)
		for range 2 {
			go func() { first <- request() }()
			time.Sleep(unresponsiveAfter + 1)
		}
		for range 100 {
			if err := request(); !errors.Is(err, tier.ErrAway) {
				t.Fatal(err)
			}
		}
		if n := store.requested.Load(); n != 2 {
			t.Errorf("%d requests", n)
		}
		for range 2 {
			if err := <-first; !errors.Is(err, tier.ErrAway) {
				t.Fatal(err)
			}
		}
		store.responds.Store(true)
		for range 2 {
			if err := request(); err != nil {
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

// While a store only returns errors, only one reader waits for it, even though it does respond.
func TestRefusingStoreBlocksOneReader(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		store := new(refusingStore)
		c := memoryCache(t.Context(), store)
		request := func() error { return c.Request("x", make([]byte, 1), 0, false) }
		for range 3 {
			if err := request(); !errors.Is(err, tier.ErrAway) {
				t.Fatal(err)
			}
		}
		first := make(chan error)
		go func() { first <- request() }()
		synctest.Wait()
		began := time.Now()
		for range 100 {
			if err := request(); !errors.Is(err, tier.ErrAway) {
				t.Fatal(err)
			}
		}
		if took := time.Since(began); took > 0 {
			t.Errorf("100 reads took %v", took)
		}
		<-first
		store.serves.Store(true)
		time.Sleep(refusalBackoff)
		if err := request(); err != nil || c.isUnresponsive() {
			t.Errorf("a store that serves again: %v", err)
		}
	})
}

// Readers that share a request to an unresponsive store fail without waiting for its timeout.
func TestReadersOfOneChunkFailTogether(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := memoryCache(t.Context(), new(silentStore))
		read := func() error {
			_, err := c.readSome(sstable.ObjectID{}, "x", ChunkBytes, make([]byte, 1), 0, false)
			return err
		}
		first := make(chan error)
		go func() { first <- read() }()
		synctest.Wait()
		began := time.Now()
		if err := read(); !errors.Is(err, tier.ErrAway) || time.Since(began) > unresponsiveAfter {
			t.Errorf("%v after %v", err, time.Since(began))
		}
		<-first
	})
}

// slowStore takes long for one object.
type slowStore struct{}

func (slowStore) ReadAt(_ context.Context, name string, _ []byte, _ int64) error {
	if name == "slow" {
		time.Sleep(3 * unresponsiveAfter)
	}
	return nil
}

// Readers keep waiting for a slow chunk while the store responds to other requests.
func TestReadersWaitForSlowChunk(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := memoryCache(t.Context(), slowStore{})
		read := func() error {
			_, err := c.readSome(sstable.ObjectID{}, "slow", ChunkBytes, make([]byte, 1), 0, false)
			return err
		}
		errs := make(chan error)
		for range 3 {
			go func() { errs <- read() }()
		}
		synctest.Wait()
		if err := c.Request("another", make([]byte, 1), 0, false); err != nil {
			t.Error(err)
		}
		for range 3 {
			if err := <-errs; err != nil {
				t.Error(err)
			}
		}
	})
}

// Bulk reads probe an unresponsive store with one byte, so that hung requests do not pin megabytes.
func TestBulkReadsProbeUnresponsiveStore(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		store := new(silentStore)
		c := memoryCache(t.Context(), store)
		read := func() error {
			return c.ReadAt(sstable.ObjectID{}, "x", 4*BulkBytes, make([]byte, 4*BulkBytes), 0, true)
		}
		for range 10 {
			if err := read(); !errors.Is(err, tier.ErrAway) {
				t.Fatal(err)
			}
			time.Sleep(30 * time.Second)
		}
		if n := store.bytes.Load(); n >= 5*BulkBytes {
			t.Errorf("%d bytes were asked for", n)
		}
		store.responds.Store(true)
		if err := read(); err != nil || store.bytes.Load() < 8*BulkBytes {
			t.Errorf("%d bytes were asked for in the end, %v", store.bytes.Load(), err)
		}
	})
}
