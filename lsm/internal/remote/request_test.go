package remote

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"testing/synctest"
	"time"

	"kvd/lsm/kv"
	"kvd/lsm/tier"
	"kvd/lsm/vfs"
	"kvd/sstable"
)

const page = 4096

// memoryCache returns the cache of a read-only database.
func memoryCache(ctx context.Context, store objectReader) *Cache {
	c, _ := NewCache(ctx, nil, "", store, 256<<20, true) // only creating a file can fail
	return c
}

// meteredStore serves objects in which each page starts with its offset, and counts the requests.
type meteredStore struct {
	wait func(name string) // called during each request, if not nil; it ignores the context

	mu                       sync.Mutex
	requests, bytes          int
	now, nowBytes            int
	peakRequests, peakBuffer int
}

func (s *meteredStore) ReadAt(_ context.Context, name string, p []byte, off int64) error {
	s.mu.Lock()
	s.requests, s.bytes, s.now, s.nowBytes = s.requests+1, s.bytes+len(p), s.now+1, s.nowBytes+len(p)
	s.peakRequests, s.peakBuffer = max(s.peakRequests, s.now), max(s.peakBuffer, s.nowBytes)
	s.mu.Unlock()
	if s.wait != nil {
		s.wait(name)
	}
	for i := 0; i+8 <= len(p); i += page {
		binary.LittleEndian.PutUint64(p[i:], uint64(off)+uint64(i))
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	s.now, s.nowBytes = s.now-1, s.nowBytes-len(p)
	return nil
}

func (s *meteredStore) count() int {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.requests
}

// readPages reads n bytes of an object of a meteredStore and checks them.
func readPages(c *Cache, object, size, off, n int, isScan bool) error {
	p, id := make([]byte, n), sstable.ObjectID{Number: uint64(object)}
	if err := c.ReadAt(id, fmt.Sprint(object), int64(size), p, int64(off), isScan); err != nil {
		return err
	}
	for i := 0; i < n; i += page {
		if got := binary.LittleEndian.Uint64(p[i:]); got != uint64(off+i) {
			return fmt.Errorf("offset %d has the data of offset %d", off+i, got)
		}
	}
	return nil
}

// lookUp reads from an object of one page, which takes a whole permit but little memory.
func lookUp(c *Cache, object int) error { return readPages(c, object, page, 0, page, false) }

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Error(err)
	}
}

// Every reader of a burst succeeds, even if it waits for longer than a request may take and the
// store needs more than unresponsiveAfter for its first response.
func TestBurstOfReadsIsBounded(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const objects = 10 * maxChunksInFlight
		store := &meteredStore{wait: func(name string) {
			if time.Sleep(unresponsiveAfter * 3 / 4); len(name) < 3 {
				time.Sleep(unresponsiveAfter)
			}
		}}
		c := memoryCache(t.Context(), store)
		var group sync.WaitGroup
		for i := range objects {
			group.Go(func() { must(t, lookUp(c, i)) })
			if i == maxChunksInFlight {
				synctest.Wait()
			}
		}
		group.Wait()
		if store.peakRequests != maxChunksInFlight || store.requests != objects {
			t.Errorf("%d requests, %d at once", store.requests, store.peakRequests)
		}
	})
}

func TestQueuedReadersOfOneChunkShareARequest(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const objects = 2 * maxChunksInFlight
		store := &meteredStore{wait: func(string) { time.Sleep(time.Second) }}
		c := memoryCache(t.Context(), store)
		var group sync.WaitGroup
		for i := range 3 * objects {
			group.Go(func() { must(t, lookUp(c, i%objects)) })
		}
		if group.Wait(); store.requests != objects {
			t.Errorf("%d requests for %d chunks", store.requests, objects)
		}
	})
}

func TestLookupsOfALargeValueShareRequests(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const size = 10 * ChunkBytes
		store := &meteredStore{wait: func(string) { time.Sleep(time.Second) }}
		c := memoryCache(t.Context(), store)
		var group sync.WaitGroup
		for range 3 {
			group.Go(func() { must(t, readPages(c, 1, size, page, size-page, false)) })
		}
		if group.Wait(); store.bytes != size {
			t.Errorf("%d bytes were fetched for a value of %d", store.bytes, size)
		}
	})
}

func TestLookupDoesNotWaitForBulkReads(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		proceed := make(chan struct{})
		store := &meteredStore{wait: func(name string) {
			if name == "0" {
				<-proceed
			}
		}}
		c := memoryCache(t.Context(), store)
		c.bulkLimit.capacity = 4 * BulkBytes
		var group sync.WaitGroup
		for range 4 {
			group.Go(func() { must(t, readPages(c, 0, 2*BulkBytes, 0, 2*BulkBytes, true)) })
		}
		synctest.Wait()
		began := time.Now()
		if must(t, lookUp(c, 1)); time.Since(began) > 0 {
			t.Errorf("the lookup waited for %v", time.Since(began))
		}
		close(proceed)
		if group.Wait(); store.peakBuffer != 4*BulkBytes+page {
			t.Errorf("%d bytes were in flight", store.peakBuffer)
		}
	})
}

func TestPermitsAreGrantedInArrivalOrder(t *testing.T) {
	l := &limiter{unit: 1, capacity: 4}
	first, oversized, small := l.enqueue(1), l.enqueue(100), l.enqueue(1)
	if first.queued != nil || oversized.queued == nil || small.queued == nil {
		t.Fatal("a small request overtook a large one")
	}
	if first.release(); oversized.queued != nil || small.queued == nil {
		t.Fatal("a request above the capacity does not run alone")
	}
	oversized.release()
	withdrawn, last := l.enqueue(4), l.enqueue(1)
	if withdrawn.release(); last.queued != nil {
		t.Fatal("a withdrawn request blocks the queue")
	}
	small.release()
	if last.release(); l.held != 0 || l.queue.Len() != 0 {
		t.Errorf("%d bytes are held and %d requests wait", l.held, l.queue.Len())
	}
}

// A call that ignores its context keeps its buffer, so it must keep its permit too.
func TestHungRequestsStayBounded(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		proceed := make(chan struct{})
		store := &meteredStore{wait: func(string) { <-proceed }}
		c := memoryCache(t.Context(), store)
		for probes := range 3 { // each later burst adds one probe, and only that reader waits
			var group sync.WaitGroup
			var waited atomic.Int32
			began := time.Now()
			for i := range 2 * maxChunksInFlight {
				group.Go(func() {
					if err := lookUp(c, i); !errors.Is(err, tier.ErrAway) {
						t.Error(err)
					}
					if time.Since(began) > 0 {
						waited.Add(1)
					}
				})
			}
			if group.Wait(); probes > 0 && waited.Load() != 1 {
				t.Errorf("%d readers waited", waited.Load())
			}
			if time.Since(began) > RequestTimeout+time.Second || store.count() != maxChunksInFlight+probes {
				t.Errorf("%d requests; the readers waited for %v", store.count(), time.Since(began))
			}
			time.Sleep(time.Minute)
		}
		close(proceed)
		synctest.Wait()
		if must(t, lookUp(c, 0)); c.chunkLimit.held != 0 || c.chunkLimit.abandoned != 0 {
			t.Errorf("permits for %d bytes leaked", c.chunkLimit.held)
		}
	})
}

func TestCancellationReleasesQueuedReaders(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		ctx, cancel := context.WithCancel(t.Context())
		proceed := make(chan struct{})
		defer close(proceed)
		store := &meteredStore{wait: func(string) { <-proceed }}
		c := memoryCache(ctx, store)
		var group sync.WaitGroup
		for i := range 4 * maxChunksInFlight {
			group.Go(func() {
				if err := lookUp(c, i/2); !errors.Is(err, kv.ErrClosed) {
					t.Error(err)
				}
			})
		}
		synctest.Wait()
		began := time.Now()
		cancel()
		if group.Wait(); time.Since(began) > 0 || store.count() != maxChunksInFlight {
			t.Errorf("%d requests; the readers waited for %v", store.count(), time.Since(began))
		}
	})
}

// smallCaches returns caches of 16 chunks, the minimum, by where they keep the chunks.
func smallCaches(t *testing.T, store objectReader) map[string]*Cache {
	full := vfs.NewFault(vfs.NewMem(), func(o vfs.Op) error {
		if o.Kind == vfs.OpWriteAt {
			return syscall.ENOSPC
		}
		return nil
	})
	all := map[string]*Cache{}
	for name, fsys := range map[string]vfs.FS{"file": vfs.NewMem(), "full disk": full, "read-only": nil} {
		c, err := NewCache(t.Context(), fsys, ".", store, 16*ChunkBytes, fsys == nil)
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { must(t, c.Close()) })
		all[name] = c
	}
	return all
}

// The scans take turns, as those of a merging iterator do, and read more than the cache holds.
func TestScansFetchEachChunkOnce(t *testing.T) {
	const block, blocks = 7 * page, 200 // some blocks span two chunks
	const size = block * blocks
	for _, isReverse := range []bool{false, true} {
		for _, scans := range []int{1, 6} {
			store := new(meteredStore)
			for name, c := range smallCaches(t, store) {
				if scans > 1 && name != "read-only" {
					continue
				}
				store.requests, store.bytes = 0, 0
				for i := range blocks * scans {
					at := i / scans
					if isReverse {
						at = blocks - 1 - at
					}
					must(t, readPages(c, i%scans, size, at*block, block, true))
				}
				maximum := size
				if scans > 1 { // with under three slots per scan, some readahead is evicted unread
					maximum = scans * size / 10 * 11
				}
				if store.bytes > maximum || store.requests > scans*size/ChunkBytes*3/4 {
					t.Errorf("%s, reverse %v: %d requests for %d bytes, to scan %d times %d",
						name, isReverse, store.requests, store.bytes, scans, size)
				}
			}
		}
	}
}

func TestScanDoesNotReadAheadWhileLookupsNeedTheCapacity(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		store := &meteredStore{wait: func(name string) {
			if name != "0" {
				time.Sleep(time.Second)
			}
		}}
		c := memoryCache(t.Context(), store)
		var group sync.WaitGroup
		for i := range maxChunksInFlight / 2 {
			group.Go(func() { must(t, lookUp(c, 1+i)) })
		}
		synctest.Wait()
		for i := range 4 {
			must(t, readPages(c, 0, 20*ChunkBytes, i*ChunkBytes, page, true))
		}
		if group.Wait(); store.bytes != 4*ChunkBytes+maxChunksInFlight/2*page {
			t.Errorf("%d bytes were fetched", store.bytes)
		}
	})
}

func TestDroppedChunkIsFetchedAgain(t *testing.T) {
	store, id := new(meteredStore), sstable.ObjectID{Number: 1}
	for name, c := range smallCaches(t, store) {
		store.requests = 0
		for _, pins := range []int{0, 1, 0} {
			must(t, errors.Join(lookUp(c, 1), lookUp(c, 1)))
			c.chunks[chunkID{id, 0}].pins = pins // another reader may be using the slot
			c.Drop(id)
		}
		if store.requests != 3 {
			t.Errorf("%s: %d requests", name, store.requests)
		}
	}
}
