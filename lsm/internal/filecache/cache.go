package filecache

import (
	"container/list"
	"errors"
	"math"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"kvd/lsm/vfs"
	"kvd/sstable/rcu"
)

const (
	// reduceFor is how long the limit stays reduced after the process ran out of descriptors.
	reduceFor = time.Minute
	// openAttempts bounds the attempts to open a file while the process is out of descriptors.
	// Other goroutines may take the descriptors that the cache gives up.
	openAttempts = 4
	// floor is the number of descriptors that the cache does not give up when the process has none.
	floor = 16
)

// The rest of the process may use up all descriptors, so that an open fails below the limit. The
// cache then reduces its limit for a while, down to floor. At the floor it can only close one file
// in order to open another. If another goroutine takes the freed descriptor first, the cache is
// contested, and stops closing files so that it does not lose them all. See reduce.

// Cache opens files and limits how many of them hold a descriptor. Each descriptor takes a slot.
// When no slot is free, the cache evicts a file with the CLOCK algorithm: it cycles through the
// open files, and closes the first that has not been read since the previous cycle. A Cache is safe
// for concurrent use.
type Cache struct {
	fs    vfs.FS
	limit int // maximum number of slots; it excludes the share of writers

	created       time.Time   // origin of Cache.now
	fitsInMemory  func() bool // nil unless mapped reads are allowed
	mappedReaders rcu.Domain  // of the mappings of all files

	// writers counts the files that ReserveWriter has admitted.
	writers    atomic.Int64
	writersMax int64

	// evicting is set before the first eviction. From then on, reads count themselves in their
	// descriptor, so that an eviction can wait for them.
	evicting atomic.Bool

	mu      sync.Mutex
	changed sync.Cond // broadcast when slots falls or clock grows
	clock   list.List // of *File: the files that have a descriptor, next candidate first
	slots   int       // descriptors in clock, being opened or being closed
	reopens uint64

	// For reduceFor after reducedAt, reduced replaces limit, unless it is 0.
	reduced   int
	reducedAt time.Time
	// isContested is set when the cache, at its floor, has closed a file and another goroutine has
	// taken the descriptor. Until an open succeeds, the cache then closes no file to open another.
	isContested bool
}

// New returns a cache that keeps at most limit files of fsys open. An eighth of the limit is set
// aside for ReserveWriter. A limit below 1 means no limit.
func New(fsys vfs.FS, limit int) *Cache {
	if limit < 1 {
		limit = math.MaxInt
	}
	c := &Cache{fs: fsys, limit: limit - limit/8, writersMax: int64(limit / 8), created: time.Now()}
	c.changed.L = &c.mu
	return c
}

// Open opens an existing file for reading. It returns the errors of vfs.FS.Open.
func (c *Cache) Open(name string) (*File, error) {
	f := &File{cache: c, name: name}
	f.mapping.readers = &c.mappedReaders
	d, err := c.attach(f)
	if err != nil {
		return nil, err
	}
	d.release()
	return f, nil
}

// ReserveWriter reports whether the caller may keep a file open that it has finished writing. If
// so, it calls ReleaseWriter after closing the file. The cache cannot close and reopen such a file,
// because a sync through a new descriptor may not report an earlier writeback error.
func (c *Cache) ReserveWriter() bool {
	if c.writers.Add(1) > c.writersMax {
		c.writers.Add(-1)
		return false
	}
	return true
}

// ReleaseWriter ends a reservation of ReserveWriter.
func (c *Cache) ReleaseWriter() { c.writers.Add(-1) }

// Stats returns the number of descriptors that count toward the limit, including those of writers,
// and how often a file has been reopened.
func (c *Cache) Stats() (open int, reopens uint64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.slots + int(c.writers.Load()), c.reopens
}

// openDescriptor is the only place where a file is opened, for the first time or again.
func (c *Cache) openDescriptor(name string) (vfs.File, error) {
	return c.fs.Open(name)
}

// isExhausted reports whether err means that the process or the system is out of descriptors.
func isExhausted(err error) bool {
	return errors.Is(err, syscall.EMFILE) || errors.Is(err, syscall.ENFILE)
}

// attach gives f a descriptor and returns it with a reference for the caller. If the process is out
// of descriptors, the cache closes some and tries again. The caller holds f.mu or has not shared f
// yet.
func (c *Cache) attach(f *File) (*descriptor, error) {
	for attempt := 1; ; attempt++ {
		limit, evicted := c.takeSlot()
		file, err := c.openDescriptor(f.name)
		if err == nil {
			return c.insert(f, file), nil
		}
		c.freeSlot()
		if !isExhausted(err) || !c.reduce(f, limit, evicted) || attempt == openAttempts {
			return nil, err
		}
	}
}

// takeSlot reserves a slot for one descriptor. It returns the limit that applied, and whether it
// closed a file. It waits only for opens and reads that are in progress. Those never wait for a
// second slot, so any limit is free of deadlocks.
func (c *Cache) takeSlot() (limit int, evicted bool) {
	c.mu.Lock()
	defer c.mu.Unlock()

	for c.slots >= c.limitLocked() {
		// If all slots are being opened or closed, there is no file to evict, so wait. A contested
		// cache waits while any slot is in that state, because another goroutine could take the
		// descriptor of a file that it evicts.
		if c.clock.Len() == 0 || (c.isContested && c.clock.Len() < c.limit) {
			c.changed.Wait()
			continue
		}

		c.evicting.Store(true)
		victim := c.victimLocked()
		d := c.detachLocked(victim)
		c.mu.Unlock()

		// A memory mapping keeps the file readable if there is no descriptor to reopen it; see
		// mapping.go.
		victim.mapping.create(d.file)
		d.release()
		<-d.closed // a close error cannot lose data, because the file was only read

		c.mu.Lock()
		c.slots--
		evicted = true
		c.changed.Broadcast()
	}
	c.slots++
	return c.limitLocked(), evicted
}

func (c *Cache) freeSlot() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.slots--
	c.changed.Broadcast()
}

// limitLocked returns the number of slots that may be in use now. A contested cache ignores the
// reduced limit, which would make it close another file.
func (c *Cache) limitLocked() int {
	if c.reduced > 0 && !c.isContested && time.Since(c.reducedAt) < reduceFor {
		return c.reduced
	}
	return c.limit
}

// reduce is called when opening f has failed because the process is out of descriptors. It lowers
// the limit to three quarters of the descriptors in use, which also leaves room for the rest of the
// process. failedLimit and evicted are the results of takeSlot for the failed attempt. reduce
// reports whether another attempt may succeed.
//
// At the floor, the cache only trades one file for another, and only for a read. A new file can
// wait, whereas reads fail if no descriptor is left.
func (c *Cache) reduce(f *File, failedLimit int, evicted bool) bool {
	c.mu.Lock()
	defer c.mu.Unlock()

	switch {
	case c.limitLocked() < failedLimit: // a concurrent open has reduced it
		return true
	case c.slots > floor:
		c.reduced = max(c.slots*3/4, floor)
	case evicted || c.isContested: // another goroutine has taken the descriptor that was closed
		c.isContested = true
		return false
	case f.last == nil || c.slots == 0: // f is a new file, or there is no descriptor to trade
		return false
	default: // the next attempt evicts one file
		c.reduced = c.slots
	}
	c.reducedAt = time.Now()
	return true
}

// victimLocked returns the first file that is not being read and has not been read since it was
// last examined. If there is none, it returns any file. The clock must not be empty.
func (c *Cache) victimLocked() *File {
	for range 2 * c.clock.Len() {
		f := c.clock.Front().Value.(*File)
		wasRead := f.used.Swap(false)
		if !wasRead && f.open.Load().refs.Load() == 1 { // only the cache has a reference
			break
		}
		c.clock.MoveToBack(f.clockEntry)
	}
	return c.clock.Front().Value.(*File)
}

// insert makes file the descriptor of f, in a slot that the caller has taken.
func (c *Cache) insert(f *File, file vfs.File) *descriptor {
	d := &descriptor{file: file, closed: make(chan struct{})}
	d.try, _ = file.(TryReaderAt)
	d.refs.Store(2) // the cache and the caller

	c.mu.Lock()
	defer c.mu.Unlock()

	if c.isContested { // keep the descriptor that it has regained
		c.isContested = false
		c.reduced = max(c.reduced, c.slots)
	}
	if f.last != nil {
		c.reopens++
	}

	f.last = d
	f.clockEntry = c.clock.PushBack(f)
	f.open.Store(d)
	c.changed.Broadcast()
	return d
}

// detachLocked hides the descriptor of f from new reads and returns it, or nil if f has none. The
// caller releases the cache's reference, and frees the slot once the descriptor is closed.
func (c *Cache) detachLocked(f *File) *descriptor {
	d := f.open.Swap(nil)
	if d != nil {
		c.clock.Remove(f.clockEntry)
	}
	return d
}
