package eviction

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"kvd/lsm/procs"
)

// A few passes may evict nothing because another member was first, or because the leaders have
// spared keys whose reads this node has not seen.
const maxFutilePasses = 4

// keepSize runs a pass if a bucket may have reached its size, which is 0 for no limit.
func (e *Evictor) keepSize(ctx context.Context, b *bucket, size int64) {
	written := e.store.WrittenBytes()
	if size == 0 || b.isMeasured && b.bound+written <= size {
		b.size = outcome{}
		return
	}
	if !b.size.isDue() {
		return
	}
	procs.Begin()
	defer procs.End()
	defer e.delayWritersAt(written + int64(sizeSlack*float64(size)))()
	began := time.Now()
	c, err := e.takeCensus(ctx, b)
	b.isMeasured = err == nil
	// Tombstones do not count toward the size. A floor still removes older ones.
	c.samples = slices.DeleteFunc(c.samples, func(s sample) bool { return s.isTombstone })
	var freed int64
	share := shareForSize(c.bytes, c.pinned, size)
	if err == nil && share > 0 {
		freed, err = e.evict(ctx, b, c, share)
	}
	b.bound, b.size = c.bytes-freed-written, outcome{}
	b.futilePasses++
	if share == 0 || freed > 0 {
		b.futilePasses = 0
	}
	switch {
	case freed == 0 && err != nil:
		b.size.problem = fmt.Sprintf("the cache %s: %v", b.name, err)
	case c.pinned > size || len(c.samples) == 0 && c.bytes > size:
		b.size.problem = fmt.Sprintf("the cache %s exceeds its size of %d MB with keys that "+
			"have no TTL", b.name, size/1e6)
	case b.futilePasses > maxFutilePasses && c.bytes > size:
		b.size.problem = fmt.Sprintf("the cache %s remains above its size of %d MB", b.name,
			size/1e6)
	}
	if b.size.problem != "" || b.futilePasses > maxFutilePasses {
		b.size.postpone(began)
	}
}

// delayWritersAt delays the writers of caches from when the node has written the given bytes until
// stop is called.
func (e *Evictor) delayWritersAt(written int64) (stop func()) {
	const poll = 5 * time.Millisecond
	done := make(chan struct{})
	var watching sync.WaitGroup
	watching.Go(func() {
		for e.store.WrittenBytes() < written {
			select {
			case <-time.After(poll):
			case <-done:
				return
			}
		}
		e.isOversize.Store(true)
	})
	return func() {
		close(done)
		watching.Wait()
		e.isOversize.Store(false)
	}
}

// measureInterval is how long the disk space of the caches is assumed to be unchanged.
const measureInterval = time.Second

// tooFewKeys is the only problem with which writers are not delayed, because waiting cannot help.
const tooFewKeys = "the disk is nearly full, and the caches have too few keys with a TTL"

// keepDisk runs a pass for all caches if the disk is low.
func (e *Evictor) keepDisk(ctx context.Context) {
	var err error
	if time.Since(e.measured) >= measureInterval {
		err = e.measureDisk()
	}
	if len(e.buckets) == 0 || !isDiskLow(e.store.Disk(), e.cacheBytes.Load()) {
		e.disk = outcome{}
		return
	}
	if !e.disk.isDue() {
		return
	}
	began, written := time.Now(), e.store.WrittenBytes()
	err = cmp.Or(e.measureDisk(), err)
	before := e.cacheBytes.Load()
	isExhausted, passErr := e.freeDisk(ctx)
	err = cmp.Or(passErr, e.measureDisk(), err)
	isFutile := isPassFutile(before, e.cacheBytes.Load(), e.store.WrittenBytes()-written)
	switch e.disk = (outcome{}); {
	case !isDiskLow(e.store.Disk(), e.cacheBytes.Load()):
		return
	case err != nil:
		e.disk.problem = "the disk is nearly full: " + err.Error()
	case isExhausted || isFutile:
		e.disk.problem = tooFewKeys
	default:
		return
	}
	e.disk.postpone(began)
}

func (e *Evictor) measureDisk() (err error) {
	var sum int64
	for _, b := range e.buckets {
		if b.diskBytes, err = e.store.DiskBytes(b.prefix); err != nil {
			return err
		}
		sum += b.diskBytes
	}
	e.cacheBytes.Store(sum)
	e.measured = time.Now()
	return nil
}

// freeDisk evicts the same share of each cache, and reclaims the space. isExhausted means that it
// has left no evictable key.
func (e *Evictor) freeDisk(ctx context.Context) (isExhausted bool, err error) {
	procs.Begin()
	defer procs.End()
	disk, keys, liveBytes := e.store.Disk(), 0, int64(0)
	censuses := map[*bucket]*census{}
	for _, b := range e.buckets {
		c, err := e.takeCensus(ctx, b)
		if err != nil {
			return false, err
		}
		censuses[b] = c
		keys += c.candidates
		liveBytes += b.liveBytes(c)
	}
	share := shareForDisk(disk, e.cacheBytes.Load(), liveBytes)
	for _, b := range e.buckets {
		// The space is reclaimed in any case, because other members may have evicted keys.
		if freed, evictErr := e.evict(ctx, b, censuses[b], share); freed == 0 {
			err = cmp.Or(err, evictErr)
		}
		if b.diskBytes > disk.ReserveBytes/minReclaimShare {
			err = cmp.Or(err, e.compact(ctx, b))
		}
	}
	return share == 1 || keys == 0, err
}

// A cache is compacted only if it takes 1/minReclaimShare of the disk's reserve. Less is not worth
// rewriting the data of other buckets.
const minReclaimShare = 16

// liveBytes estimates the disk space that the bucket needs after a compaction. Without it, a member
// would evict again for the space of the keys that another member has just evicted.
func (b *bucket) liveBytes(c *census) int64 {
	return min(b.diskBytes, int64(b.compression*float64(c.footprint)))
}

// compact reclaims the space of a bucket, and learns how well its records compress.
func (e *Evictor) compact(ctx context.Context, b *bucket) error {
	if err := e.store.Reclaim(ctx, b.prefix); err != nil {
		return err
	}
	c, err := e.takeCensus(ctx, b)
	if err == nil {
		b.diskBytes, err = e.store.DiskBytes(b.prefix)
	}
	if err == nil && c.footprint > 0 && b.diskBytes > 0 {
		b.compression = float64(b.diskBytes) / float64(c.footprint)
	}
	return err
}
