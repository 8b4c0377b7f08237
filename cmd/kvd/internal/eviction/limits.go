package eviction

import (
	"cmp"
	"context"
	"fmt"
	"sync"
	"time"

	"kvd/cmd/kvd/internal/display"
	"kvd/lsm/procs"
	"kvd/replication"
	"kvd/replication/ring"
)

// keepSize runs a pass if a bucket may have reached its size, which is 0 for no limit.
func (e *Evictor) keepSize(ctx context.Context, b *bucket, size int64) {
	written := e.storage.WrittenBytes()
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
	var bytes, pinned, freed int64
	err := e.storage.Scan(ctx, b.prefix, func(k replication.StoredKey) {
		if ring.IsIdempotencyRecord(k.Key) { // it cannot be evicted, and must not displace keys
			return
		}
		bytes += k.Bytes
		if k.Expires == 0 && !ring.IsCompanion(k.Key) {
			pinned += k.Bytes
		}
	})
	b.isMeasured = err == nil
	share := shareForSize(bytes, pinned, size)
	if err == nil && share > 0 {
		freed, err = e.evict(ctx, b, share)
	}
	b.bound, b.size = bytes-freed-written, outcome{}
	switch {
	case freed == 0 && err != nil:
		b.size.problem = fmt.Sprintf("the cache %s: %v", b.name, err)
	case pinned > size || freed == 0 && bytes > size:
		b.size.problem = fmt.Sprintf("the cache %s exceeds its size of %s with keys that have "+
			"no TTL", b.name, display.Bytes(size))
	}
	if b.size.problem != "" || share > 0 && freed == 0 {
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
		for e.storage.WrittenBytes() < written {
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

// keepDisk runs a pass for all caches if the disk is low.
func (e *Evictor) keepDisk(ctx context.Context) {
	var err error
	if time.Since(e.measured) >= measureInterval {
		err = e.measureDisk()
	}
	if len(e.buckets) == 0 || !isDiskLow(e.storage.Disk(), e.cacheBytes.Load()) {
		e.disk = outcome{}
		return
	}
	if !e.disk.isDue() {
		return
	}
	began, written := time.Now(), e.storage.WrittenBytes()
	err = cmp.Or(e.measureDisk(), err)
	before := e.cacheBytes.Load()
	isExhausted, passErr := e.freeDisk(ctx)
	err = cmp.Or(passErr, e.measureDisk(), err)
	isFutile := isPassFutile(before, e.cacheBytes.Load(), e.storage.WrittenBytes()-written)
	switch e.disk = (outcome{}); {
	case !isDiskLow(e.storage.Disk(), e.cacheBytes.Load()):
		return
	case err != nil:
		e.disk.problem = "the disk is nearly full: " + err.Error()
	case isExhausted || isFutile:
		e.disk.problem = "the disk is nearly full, and the caches have too few keys with a TTL"
	default:
		return
	}
	e.disk.postpone(began)
}

func (e *Evictor) measureDisk() (err error) {
	var sum int64
	for _, b := range e.buckets {
		if b.diskBytes, err = e.storage.DiskBytes(b.prefix); err != nil {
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
	disk, keys, liveBytes := e.storage.Disk(), 0, int64(0)
	for _, b := range e.buckets {
		h, err := e.countKeys(ctx, b, false)
		if err != nil {
			return false, err
		}
		keys += h.keys()
		liveBytes += b.liveBytes(h.keys())
	}
	share := shareForDisk(disk, e.cacheBytes.Load(), liveBytes)
	for _, b := range e.buckets {
		// The space is reclaimed in any case, because other members may have evicted keys.
		if freed, evictErr := e.evict(ctx, b, share); freed == 0 {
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

// liveBytes estimates the disk space that the bucket needs for the given number of keys. Without
// it, a member would evict again for the space of the keys that another member has just evicted.
func (b *bucket) liveBytes(keys int) int64 {
	if b.diskPerKey == 0 {
		return b.diskBytes
	}
	return min(b.diskBytes, int64(b.diskPerKey*float64(keys)))
}

// compact reclaims the space of a bucket, and learns how much each key takes.
func (e *Evictor) compact(ctx context.Context, b *bucket) error {
	if err := e.storage.Compact(ctx, b.prefix); err != nil {
		return err
	}
	h, err := e.countKeys(ctx, b, false)
	if err == nil {
		b.diskBytes, err = e.storage.DiskBytes(b.prefix)
	}
	if b.diskPerKey = 0; err == nil && len(h) > 0 {
		b.diskPerKey = float64(b.diskBytes) / float64(h.keys())
	}
	return err
}
