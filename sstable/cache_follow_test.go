//go:build !race

// The race detector makes reads too slow for the time limits of this test.

package sstable

import (
	"bytes"
	"math/rand/v2"
	"runtime"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
)

// TestCacheAdaptsWithManyReaders checks that the cache follows a changing working set when there
// are more readers than processors, so that some are always preempted during a read.
func TestCacheAdaptsWithManyReaders(t *testing.T) {
	testform.Slow(t)
	if testing.Short() {
		t.Skip("too long for -short")
	}
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(1))
	const readers, blocks = 16, 4000
	es := cachedEntries(blocks)
	for i := range es {
		es[i].value = bytes.Repeat(es[i].value[:1], 8000)
	}
	c := NewCache(16 << 20)
	c.yielder.always = true // a yield is long on a busy machine too
	rd := open(t, build(t, WriterOptions{}, es), c)
	var requested atomic.Int32
	requested.Store(blocks) // twice what fits
	var wg sync.WaitGroup
	for g := range readers {
		wg.Go(func() {
			r := rand.New(rand.NewPCG(1, uint64(g)))
			var dst []byte
			for n := requested.Load(); n > 0; n = requested.Load() {
				user := es[r.Int32N(n)].key.User
				cell := c.Readers().Enter()
				dst, _, _, _, _ = rd.Get(dst[:0], user, Hash(user), SeqMax)
				cell.Exit()
			}
		})
	}
	moment := func() { // waits in CPU time, because the machine may be shared
		for until := testform.ProcessorTime() + 300*time.Millisecond; testform.ProcessorTime() < until; {
			time.Sleep(time.Millisecond)
		}
	}
	moment()
	requested.Store(blocks / 4) // half of what fits
	moment()
	moment()
	before := c.Metrics()
	moment()
	m := c.Metrics()
	requested.Store(0)
	wg.Wait()
	hits, misses := m.Hits-before.Hits, m.Misses-before.Misses
	if before.Evictions == 0 || misses > (hits+misses)/4 { // half of it, without yields
		t.Errorf("%d misses and %d hits of what fits, after %d evictions", misses, hits,
			before.Evictions)
	}
}
