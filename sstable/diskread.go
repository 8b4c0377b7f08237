package sstable

import (
	"runtime"
	"sync/atomic"
	"time"

	"kvd/lsm/procs"
)

// tryReaderAt is implemented by files that can start a read without waiting for it, such as those
// of vfs.OS on Linux. If TryReadAt has not filled p, ReadAt must be used.
type tryReaderAt interface {
	TryReadAt(p []byte, off int64) (filled, started bool)
}

// readMode says how far a lookup goes for a block that is not in the block cache.
type readMode uint8

const (
	readNever      readMode = iota // fail with ErrNotCached
	readStart                      // read from the page cache, or start a disk read and fail
	readWait                       // read from the disk
	readBackground                 // like readWait, but not counted in Cache.Lookups
	readNoFill                     // like readWait, but index pages are not added to the cache
	prefetchStart                  // like readStart; see Reader.Prefetch
	prefetchWait                   // like readWait
)

func (m readMode) isPrefetch() bool { return m >= prefetchStart }

func (m readMode) onlyStarts() bool { return m == readStart || m == prefetchStart }

// readBlock reads the stored bytes of a block at a random position.
//
// A goroutine that blocks in a read keeps its processor until the runtime hands that to another
// thread, which is slow and costs more CPU time than the read. Readers could then have little more
// than one read in flight per processor. readBlock therefore starts the read, lets other goroutines
// start theirs, and blocks only if the data has not arrived by then.
func (r *Reader) readBlock(p []byte, off int64, mode readMode) error {
	var filled, started bool
	if r.try != nil {
		filled, started = r.try.TryReadAt(p, off)
	}
	switch {
	case filled:
		return nil
	case mode.onlyStarts():
		return ErrNotCached
	case started:
		defer r.cache.waiting.Add(-1)
		// While a processor is left for other goroutines, a yield would only wake it for nothing.
		if int(r.cache.waiting.Add(1)) >= procs.Now() {
			r.cache.yielder.yield()
		}
	}
	return readFull(r.f, p, r.id.Num, off)
}

// missYielder lets a reader that has missed the cache yield its processor, unless yields have
// recently been slow: CPU-bound goroutines each take a full time slice, which a reader cannot
// afford on every miss.
//
// An isolated slow yield has another cause: a CPU quota or a request limit of the device can pause
// all readers ten times per second. Backing off after those cost a third of the throughput.
type missYielder struct {
	created   time.Time
	until     atomic.Int64  // nanoseconds since created; there are no yields before then
	yields    atomic.Uint32 // wraps around
	fast      atomic.Int64  // yields since the last slow one
	slowEnded atomic.Int64  // when the last slow yield ended, like until
	always    bool          // for tests: disables the backoff
}

const (
	// A yield is slow if it exceeds longYield plus readerTurn for each reader that ran meanwhile.
	longYield  = 5 * time.Millisecond
	readerTurn = 30 * time.Microsecond
	// A slow yield is isolated if it follows minFastYields fast ones.
	minFastYields = 100
	// After any other slow yield there is none for yieldBackoff, or for five times its duration.
	yieldBackoff = 50 * time.Millisecond
)

func (y *missYielder) yield() {
	began := time.Since(y.created)
	if began < time.Duration(y.until.Load()) {
		return
	}
	before := y.yields.Add(1)
	runtime.Gosched()
	allowed := longYield + time.Duration(y.yields.Load()-before)*readerTurn
	if !y.always {
		y.observe(began, time.Since(y.created), allowed)
	}
}

// observe decides whether to back off after a yield.
func (y *missYielder) observe(began, ended, allowed time.Duration) {
	if ended <= began+allowed {
		y.fast.Add(1)
		return
	}
	previous := y.slowEnded.Load()
	if int64(began) < previous || !y.slowEnded.CompareAndSwap(previous, int64(ended)) {
		return // another reader has observed the same delay
	}
	if y.fast.Swap(0) < minFastYields {
		y.until.Store(int64(ended + max(yieldBackoff, 5*(ended-began))))
	}
}
