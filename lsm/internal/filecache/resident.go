package filecache

import (
	"io/fs"
	"sync/atomic"
	"time"
)

// This file lets small reads copy from a memory mapping of the file, which saves the system call of
// an ordinary read.

// residency is the evidence that a whole file is in the page cache.
//
// A goroutine that waits in a page fault keeps its processor and holds up the garbage collector, so
// a slow disk would stall the whole program. A read therefore uses the mapping only while it
// expects no such fault: for residencyPeriod after the kernel has reported every page as cached,
// and until the first read that is slow.
type residency struct {
	validUntil  atomic.Int64 // in the time of Cache.now
	systemReads atomic.Int64 // reads by system call since the last check
	wasResident atomic.Bool  // the result of the last check
}

const (
	// maxMappedReadBytes excludes reads for which the system call is a small part of the cost.
	maxMappedReadBytes = 16 << 10
	// maxPrefetchBytes of a read are requested from memory at once. In a longer one, the
	// processor's own prefetcher takes over.
	maxPrefetchBytes = 4 << 10

	// residencyPeriod keeps a program that has been idle from relying on an old check.
	residencyPeriod = time.Second
	// slowRead is longer than mapping some pages of the page cache, and shorter than reading them
	// from a disk.
	slowRead = 50 * time.Microsecond

	// Checking a file and mapping its pages cost time in proportion to its size. A check therefore
	// takes place only after reads by system call have cost several times as much: one read for
	// each bytesPerFirstCheck of the file before its pages are mapped, and one for each
	// bytesPerRecheck afterward. A program that stops reading just after a check loses only a few
	// percent.
	bytesPerFirstCheck = 8 << 10
	bytesPerRecheck    = 512 << 10
	minReadsPerCheck   = 64
)

// AllowMappedReads enables [File.ReadMapped] for the times when fitsInMemory returns true. It must
// be called before the first Open.
func (c *Cache) AllowMappedReads(fitsInMemory func() bool) {
	if canCheckPageCache && hasAddressSpace() {
		c.fitsInMemory = fitsInMemory
	}
}

// MayMapReads reports whether [File.ReadMapped] is enabled now.
func (c *Cache) MayMapReads() bool { return c.fitsInMemory != nil && c.fitsInMemory() }

// now returns the monotonic time in nanoseconds.
func (c *Cache) now() int64 { return int64(time.Since(c.created)) }

// ReadMapped fills p without a system call, if the file is known to be in the page cache. Otherwise
// it returns false, and the caller uses ReadAt, which also reports any error.
//
// If the file has been truncated, the rest of its last page reads as zeros. The caller must
// therefore verify a checksum.
func (f *File) ReadMapped(p []byte, off int64) bool {
	c := f.cache
	if c.fitsInMemory == nil || len(p) > maxMappedReadBytes {
		return false
	}

	began := c.now()
	if began >= f.residency.validUntil.Load() {
		f.noteSystemRead()
		return false
	}

	f.mapping.prefetch(off, min(len(p), maxPrefetchBytes))
	_, err := f.mapping.readAt(p, off, fs.ErrClosed)
	mayBeEvicted := err != nil || c.now()-began > int64(slowRead)
	if mayBeEvicted {
		f.residency.validUntil.Store(0)
	}
	return err == nil
}

// PrefetchMapped announces a call of ReadMapped for n bytes at off. It is only a hint.
func (f *File) PrefetchMapped(off int64, n int) {
	if f.residency.wasResident.Load() {
		f.mapping.prefetch(off, n)
	}
}

// noteSystemRead counts a read that cannot use the mapping, and checks the file when that is due.
func (f *File) noteSystemRead() {
	r := &f.residency
	due := readsPerCheck(f.size.Load(), r.wasResident.Load())
	reads := r.systemReads.Add(1)
	if reads >= due && r.systemReads.CompareAndSwap(reads, 0) {
		f.checkResidency()
	}
}

// readsPerCheck returns how many system calls precede a check of a file of the given size.
func readsPerCheck(size int64, wasResident bool) int64 {
	if wasResident {
		return max(size/bytesPerRecheck, minReadsPerCheck)
	}
	return max(size/bytesPerFirstCheck, minReadsPerCheck)
}

// checkResidency starts a period of mapped reads, if the file qualifies.
func (f *File) checkResidency() {
	began := f.cache.now()
	isResident := false
	if f.cache.fitsInMemory() {
		f.ensureMapping()
		isResident = f.mapping.isResident()
	}

	wasResident := f.residency.wasResident.Swap(isResident)
	if isResident && !wasResident {
		f.mapping.disableReadahead()
	}
	if isResident {
		f.residency.validUntil.Store(began + int64(residencyPeriod))
	} else if wasResident {
		f.mapping.releasePages()
	}
}

// ensureMapping maps the file if it has a descriptor. A file without one needs no action, because
// the Cache has mapped it when it closed the descriptor.
func (f *File) ensureMapping() {
	// Close waits for this reference, so it cannot miss the new mapping.
	if d := f.open.Load(); d != nil && d.acquire() {
		f.mapping.create(d.file)
		d.release()
	}
}
