package remote

import (
	"errors"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"kvd/lsm/tier"
)

func mustBeUnavailable(t *testing.T, err error) {
	t.Helper()
	if !errors.Is(err, tier.ErrAway) {
		t.Errorf("got %v, want %v", err, tier.ErrAway)
	}
}

func TestReadsResumeThoughHungCallsNeverReturn(t *testing.T) {
	for _, tc := range []struct{ burst, size int }{{maxChunksInFlight, page}, {4, 8 * BulkBytes}} {
		synctest.Test(t, func(t *testing.T) {
			hung := make(chan struct{})
			store := &meteredStore{wait: func(name string) {
				if name != "1000" {
					<-hung
				}
			}}
			c := memoryCache(t.Context(), store)
			read := func(object int) error { return readPages(c, object, tc.size, 0, tc.size, true) }
			var group sync.WaitGroup
			for i := range tc.burst {
				group.Go(func() { mustBeUnavailable(t, read(i)) })
			}
			group.Wait()
			if tc.size == page { // a bulk read also probes within the limit for chunks
				for range 10 {
					mustBeUnavailable(t, read(0))
				}
				if probes := store.count() - tc.burst; probes != 1 {
					t.Errorf("%d probes", probes)
				}
				time.Sleep(probeInterval)
			}
			must(t, read(1000))
			close(hung) // a permit that was written off must not be returned again
			synctest.Wait()
			for _, l := range []*limiter{&c.chunkLimit, &c.bulkLimit} {
				if l.held != 0 || l.abandoned != 0 {
					t.Errorf("%d bytes are held and %d abandoned", l.held, l.abandoned)
				}
			}
		})
	}
}

// The store honors the context, so the timeouts of the first requests free their permits.
func TestQueuedReadDoesNotBecomeTheProbe(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		store := new(silentStore)
		c := memoryCache(t.Context(), store)
		c.chunkLimit.capacity = ChunkBytes
		var group sync.WaitGroup
		group.Go(func() { mustBeUnavailable(t, lookUp(c, 0)) })
		time.Sleep(1100 * time.Millisecond) // the timeout falls between two polls of the queued read
		began := time.Now()
		mustBeUnavailable(t, lookUp(c, 1))
		if group.Wait(); time.Since(began) > RequestTimeout || store.requested.Load() != 1 {
			t.Errorf("%d requests; the reader waited for %v", store.requested.Load(), time.Since(began))
		}
	})
}

// Large lookups do not count against the store by themselves, but a read that waits for them does.
func TestReadsFailFastBehindHungLargeLookups(t *testing.T) {
	const large = maxRequestChunks * ChunkBytes
	for _, queued := range []int{page, large} {
		synctest.Test(t, func(t *testing.T) {
			c := memoryCache(t.Context(), new(silentStore))
			var group sync.WaitGroup
			for i := range maxChunksInFlight / maxRequestChunks {
				group.Go(func() { mustBeUnavailable(t, readPages(c, i, large, 0, large, false)) })
			}
			synctest.Wait()
			group.Go(func() { mustBeUnavailable(t, readPages(c, 100, queued, 0, queued, false)) })
			time.Sleep(unresponsiveAfter)
			began := time.Now()
			if mustBeUnavailable(t, lookUp(c, 101)); time.Since(began) > 0 {
				t.Errorf("the reader waited for %v", time.Since(began))
			}
			group.Wait()
		})
	}
}
