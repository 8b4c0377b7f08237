package eviction

import "kvd/lsm"

// A pass costs about as much as reading or rewriting the whole bucket, so it must free a fixed
// fraction of it. The smaller the fraction, the fuller the cache, and the more work each write
// causes.
const (
	// A bucket that is found above sizeHigh of its size is reduced to sizeLow.
	sizeHigh, sizeLow = 0.9, 0.8
	// sizeSlack is how much of its size may be written during a pass before writers are delayed.
	sizeSlack = 0.1
	// The same thresholds for the disk are fractions of the space that the caches have or could
	// get. They leave room for garbage, and for the writes that arrive during the pass.
	diskHigh, diskLow = 0.85, 0.66
	// A new partition leader knows no earlier reads, so it cannot tell which keys are in use. It
	// observes reads until warmUpShare of the keys have been written. Passes leave its partitions
	// alone meanwhile, unless the bucket exceeds sizeUrgent of its size.
	warmUpShare, sizeUrgent = 0.05, 1.15
)

// shareForSize returns the share of its evictable keys that a bucket must lose. pinned is the part
// of its bytes that is in keys without a TTL.
func shareForSize(bytes, pinned, size int64) float64 {
	if float64(bytes) <= sizeHigh*float64(size) {
		return 0
	}
	return min((float64(bytes)-sizeLow*float64(size))/float64(max(bytes-pinned, 1)), 1)
}

// diskLimit returns the disk space that the caches may take, given that they take cacheBytes. It
// leaves at least the reserve, the free space that the engine keeps for its own work.
func diskLimit(d lsm.DiskMetrics, cacheBytes int64) int64 {
	space := cacheBytes + d.AvailableBytes
	return min(int64(diskHigh*float64(space)), space-d.ReserveBytes)
}

// isDiskLow reports whether the caches, with their garbage, exceed their limit.
func isDiskLow(d lsm.DiskMetrics, cacheBytes int64) bool {
	return d.CapacityBytes > 0 && cacheBytes > diskLimit(d, cacheBytes)
}

// isDiskCritical reports whether writers must wait for a pass. The space that is left at that point
// covers the writes in flight, and those of other buckets. The engine measures the free space only
// once per memtable, so the threshold must scale with the size of a memtable, as the reserve does.
func isDiskCritical(d lsm.DiskMetrics) bool {
	return d.CapacityBytes > 0 && d.AvailableBytes < d.ReserveBytes*3/4
}

// shareForDisk returns the share of their evictable keys that the caches must lose. liveBytes is
// the part of cacheBytes that a compaction would keep. If it is less than halfway from the target
// of a pass to the limit, the caches lose nothing, because another member has probably just evicted
// keys.
func shareForDisk(d lsm.DiskMetrics, cacheBytes, liveBytes int64) float64 {
	space := cacheBytes + d.AvailableBytes
	keep := max(min(int64(diskLow*float64(space)), space-2*d.ReserveBytes), 0)
	if keep == 0 && liveBytes == 0 { // the keys are too few for the estimate
		return 1
	}
	if liveBytes <= max(keep, (keep+diskLimit(d, cacheBytes))/2) {
		return 0
	}
	return 1 - float64(keep)/float64(liveBytes)
}

// isPassFutile reports whether a pass has hardly changed the disk space of the caches, and the
// bytes that were written meanwhile do not explain that.
func isPassFutile(before, after, written int64) bool { return before-after+written < before/100 }
