package eviction

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"kvd/lsm"
	"kvd/lsm/procs"
)

// This file decides when a pass is needed, for the size of a bucket (enforceSize) or for the disk
// (enforceDiskLimit). A pass takes a census, which is a scan and a sample of the bucket
// (census.go), computes the share to evict (plan.go, which also has the thresholds), and removes
// those keys (victims.go). The state between passes is in evictor.go.
//
// Each limit has an outcome: b.size for the size of the bucket b, and e.disk for the disk. It holds
// the problem that the last pass could not solve, and the time before which no further pass is due.
// Assigning outcome{} clears both.
//
// A scan is costly, so each limit also has a bound: b.bound and e.diskBound. It is the usage after
// the last pass, minus Store.WrittenBytes at that time. Adding the present WrittenBytes gives the
// most that the usage can be now, and no pass is needed while that is within the limit.
//
// The disk is low if the caches, with their garbage, exceed their limit. It is critical if so
// little space is left that writers must wait for a pass.

// maxFutilePasses is the number of consecutive passes that may evict nothing before the evictor
// backs off. A few such passes are normal: another member may have been first, or the leaders may
// have spared keys whose reads this node has not seen.
const maxFutilePasses = 4

// enforceSize runs a pass if a bucket may have reached its size, which is 0 for no limit.
func (e *Evictor) enforceSize(ctx context.Context, b *bucket, size int64) {
	written := e.store.WrittenBytes()
	// b.bound+written is an upper bound on the present size; see above.
	if size == 0 || (b.isMeasured && b.bound+written <= size) {
		b.size = outcome{}
		return
	}
	if !b.size.isDue() {
		return
	}

	// A pass computes for a long time, so restore GOMAXPROCS if it was lowered for a light load.
	procs.Begin()
	defer procs.End()

	allowed := written + int64(sizeSlack*float64(size))
	stopDelaying := e.delayWritersOnce(func() bool { return e.store.WrittenBytes() >= allowed })
	defer stopDelaying()

	began := time.Now()
	c, err := e.takeCensus(ctx, b)
	b.isMeasured = err == nil

	// Tombstones do not count toward the size, so they must not affect the choice of keys. They are
	// still removed if the pass raises a partition's floor above them. A floor is the position in
	// the order of writes up to which all records count as evicted; see package floor.
	c.samples = slices.DeleteFunc(c.samples, func(s sample) bool { return s.isTombstone })
	// c.pinned is the bytes of the keys without a TTL, which cannot be evicted.
	share := shareForSize(c.bytes, c.pinned, size)
	p := new(pass)
	if err == nil {
		// The last argument says whether the pass is urgent.
		p, err = e.evict(ctx, b, c, share, float64(c.bytes) > sizeUrgent*float64(size))
	}

	// b.bound + WrittenBytes is the size that the bucket may have from now on, so the bound
	// determines how much may be written before the next pass.
	//
	// Only a partition's leader sees its reads, so a new leader cannot tell which keys are in use.
	// A pass that has spared such partitions is deferred. Its bound is lowered, so that those
	// leaders have time to observe reads before the next pass.
	freed := p.freed.Load()
	b.bound = c.bytes - freed - written
	b.size = outcome{}
	if p.isDeferred.Load() {
		b.bound = min(b.bound, beforeRetry(size)-written)
	}

	b.futilePasses++
	if share == 0 || freed > 0 || p.isDeferred.Load() {
		b.futilePasses = 0
	}

	switch {
	case freed == 0 && err != nil:
		b.size.problem = fmt.Sprintf("the cache %s: %v", b.name, err)
	case c.pinned > size || (len(c.samples) == 0 && c.bytes > size):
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

// beforeRetry returns a usage that is warmUpShare below limit. If the evictor assumes that usage,
// the next pass follows once new leaders have observed enough traffic.
func beforeRetry(limit int64) int64 { return int64((1 - warmUpShare) * float64(limit)) }

// delayWritersOnce polls areAhead in the background. Once that returns true, the writers of caches
// are delayed until stop is called.
func (e *Evictor) delayWritersOnce(areAhead func() bool) (stop func()) {
	const poll = 5 * time.Millisecond
	done := make(chan struct{})
	var watching sync.WaitGroup
	watching.Go(func() {
		for !areAhead() {
			select {
			case <-time.After(poll):
			case <-done:
				return
			}
		}
		e.isOutrun.Store(true)
	})

	return func() {
		close(done)
		watching.Wait()
		e.isOutrun.Store(false)
	}
}

// measureInterval is how long the disk space of the caches is assumed to be unchanged.
const measureInterval = time.Second

// tooFewKeys is the only problem with which writers are not delayed, because waiting cannot help.
const tooFewKeys = "the disk is nearly full, and the caches have too few keys with a TTL"

// reclaimWait is how long writers wait for the engine to free space before a compaction is forced.
const reclaimWait = time.Second

// enforceDiskLimit runs a pass for all caches if their live data may have reached the limit of the
// disk, or if the engine does not reclaim their garbage in time.
func (e *Evictor) enforceDiskLimit(ctx context.Context) {
	if len(e.buckets) == 0 {
		e.disk = outcome{}
		e.cacheBytes.Store(0)
		return
	}

	var err error
	if time.Since(e.measuredAt) >= measureInterval {
		err = e.measureDisk()
	}

	disk := e.store.Disk()
	began := time.Now()
	if !isDiskCritical(disk) {
		e.relievedAt = began
	}
	if !isDiskLow(disk, e.cacheBytes.Load()) {
		e.disk = outcome{}
		return
	}

	written := e.store.WrittenBytes()
	mustCompact := began.Sub(e.relievedAt) >= reclaimWait
	// steadyDisk ignores a brief loss of space, but this one has lasted or has filled the disk.
	if mustCompact || disk.IsFull {
		clear(e.spaceHistory[:])
	}

	// If the live data fits, the excess is garbage, which the engine normally reclaims by itself.
	isOnlyGarbage := e.diskBound+written <= diskLimit(e.steadyDisk(), e.cacheBytes.Load())
	mayLeaveToEngine := isOnlyGarbage && !mustCompact && e.disk.problem == ""
	if !e.disk.isDue() || mayLeaveToEngine {
		return
	}

	err = cmp.Or(e.measureDisk(), err)
	before := e.cacheBytes.Load()
	share, passErr := e.freeDisk(ctx, written, mustCompact)
	err = cmp.Or(passErr, e.measureDisk(), err)
	e.relievedAt = time.Now()

	// A compaction without an eviction is not futile, because it has corrected the estimate on
	// which the next pass relies.
	isFutile := mustCompact && share > 0 &&
		isPassFutile(before, e.cacheBytes.Load(), e.store.WrittenBytes()-written)
	e.disk = outcome{}
	switch {
	case !isDiskLow(e.store.Disk(), e.cacheBytes.Load()):
		return
	case err != nil:
		e.disk.problem = "the disk is nearly full: " + err.Error()
	case share == 1 || isFutile:
		e.disk.problem = tooFewKeys
	default:
		return
	}
	e.disk.postpone(began)
}

// measureDisk updates the disk space of each cache, and of all caches together. It also records in
// spaceHistory how much space the caches have or could get, for steadyDisk.
func (e *Evictor) measureDisk() (err error) {
	var sum int64
	for _, b := range e.buckets {
		b.diskBytes, err = e.store.DiskBytes(b.prefix)
		if err != nil {
			return err
		}
		sum += b.diskBytes
	}
	e.cacheBytes.Store(sum)
	e.measuredAt = time.Now()
	copy(e.spaceHistory[1:], e.spaceHistory[:])
	e.spaceHistory[0] = sum + e.store.Disk().AvailableBytes
	return nil
}

// steadyDisk returns the state of the disk, with the most available space of the last few
// measurements. A large compaction takes space for a moment, and keys would otherwise be evicted
// for that space.
func (e *Evictor) steadyDisk() lsm.DiskMetrics {
	disk := e.store.Disk()
	recentlyAvailable := slices.Max(e.spaceHistory[:]) - e.cacheBytes.Load()
	disk.AvailableBytes = max(disk.AvailableBytes, recentlyAvailable)
	return disk
}

// freeDisk evicts the same share of each cache, and returns that share, which is 1 if no evictable
// key is left. The engine learns of the garbage from the deletes, and normally reclaims it by
// itself. The parameter written is Store.WrittenBytes at the start of the pass.
func (e *Evictor) freeDisk(ctx context.Context, written int64,
	mustCompact bool) (share float64, err error) {
	procs.Begin()
	defer procs.End()
	stopDelaying := e.delayWritersOnce(e.IsBehind)
	defer stopDelaying()

	disk := e.steadyDisk()
	keys := 0
	liveBytes := int64(0)
	censuses := map[*bucket]*census{}
	for _, b := range e.buckets {
		c, err := e.takeCensus(ctx, b)
		if err != nil {
			return 0, err
		}
		censuses[b] = c
		keys += c.candidates
		liveBytes += b.liveBytes(c, disk.ReserveBytes)
	}

	share = shareForDisk(disk, e.cacheBytes.Load(), liveBytes)
	if keys == 0 {
		share = 1
	}

	remaining := int64((1 - share) * float64(liveBytes))
	for _, b := range e.buckets {
		p, evictErr := e.evict(ctx, b, censuses[b], share, share == 1 || isDiskCritical(disk))
		if p.freed.Load() == 0 {
			err = cmp.Or(err, evictErr)
		}
		if p.isDeferred.Load() || evictErr != nil {
			remaining = liveBytes
		}
	}

	// The flush is needed even if this pass has evicted nothing, because other members may have.
	err = cmp.Or(err, e.store.FlushDeletes(ctx))

	// While writers wait, one forced compaction costs less than the repeated compactions with which
	// the engine would reclaim the garbage.
	mustCompact = mustCompact || share == 1 || e.isOutrun.Load()
	for _, b := range e.buckets {
		if mustCompact && b.diskBytes > disk.ReserveBytes/minReclaimShare {
			err = cmp.Or(err, e.compact(ctx, b))
		}
	}
	e.diskBound = min(remaining, beforeRetry(diskLimit(disk, e.cacheBytes.Load()))) - written
	return share, err
}

// A cache is compacted only if it takes 1/minReclaimShare of the disk's reserve, which is the free
// space that the engine keeps for itself. Less is not worth rewriting the data of other buckets.
const minReclaimShare = 16

// liveBytes estimates the disk space that the bucket needs after a compaction. Without this
// estimate, a member would evict again for the space of the keys that another member has just
// evicted.
func (b *bucket) liveBytes(c *census, reserveBytes int64) int64 {
	// A bucket that is smaller than the reserve may be mostly in memtables.
	if c.footprint > 0 && b.diskBytes > reserveBytes {
		b.compression = min(b.compression, float64(b.diskBytes)/float64(c.footprint))
	}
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
