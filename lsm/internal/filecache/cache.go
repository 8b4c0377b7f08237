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
)

const (
	// reduceFor is how long the limit stays reduced after the process ran out of descriptors.
	reduceFor = time.Minute
	// openAttempts bounds the attempts to open a file while the process is out of descriptors.
	// Other goroutines may take the descriptors that the cache gives up.
	openAttempts = 4
	// keepForReads is the number of descriptors that the cache does not give up for a new file. A
	// new file can wait, whereas reads fail if no descriptor is left.
	keepForReads = 16
)

// DefaultLimit returns a quarter of the process's limit on open files. The rest is left for
// sockets, files that are being written, and other databases.
func DefaultLimit() int {
	var limit syscall.Rlimit
	if syscall.Getrlimit(syscall.RLIMIT_NOFILE, &limit) != nil {
		limit.Cur = 1024 // the usual soft limit
	}
	return int(min(max(uint64(limit.Cur)/4, 1), math.MaxInt32))
}

// Cache opens files and limits how many of them hold a descriptor. It evicts with the CLOCK
// algorithm, and is safe for concurrent use.
type Cache struct {
	fs    vfs.FS
	limit int // for reading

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
}

// New returns a cache that keeps at most limit files of fsys open. An eighth of the limit is set
// aside for ReserveWriter. A limit below 1 means no limit.
func New(fsys vfs.FS, limit int) *Cache {
	if limit < 1 {
		limit = math.MaxInt
	}
	c := &Cache{fs: fsys, limit: limit - limit/8, writersMax: int64(limit / 8)}
	c.changed.L = &c.mu
	return c
}

// Open opens an existing file for reading. It returns the errors of vfs.FS.Open. The result is a
// [*File].
func (c *Cache) Open(name string) (vfs.File, error) {
	f := &File{cache: c, name: name}
	d, err := c.attach(f, keepForReads)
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

// Stats returns the number of descriptors within the limit, and how often a file has been reopened.
func (c *Cache) Stats() (open int, reopens uint64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.slots + int(c.writers.Load()), c.reopens
}

// openDescriptor is the only place where a file is opened, for the first time or again.
func (c *Cache) openDescriptor(name string) (vfs.File, error) {
	return c.fs.Open(name)
}

// attach gives f a descriptor and returns it with a reference for the caller. If the process is out
// of descriptors and the cache has more than keep, it closes some and tries again. The caller holds
// f.mu or has not shared f yet.
func (c *Cache) attach(f *File, keep int) (*descriptor, error) {
	for attempt := 1; ; attempt++ {
		limit := c.takeSlot()
		file, err := c.openDescriptor(f.name)
		if err == nil {
			return c.insert(f, file), nil
		}
		c.freeSlot()
		exhausted := errors.Is(err, syscall.EMFILE) || errors.Is(err, syscall.ENFILE)
		if !exhausted || attempt == openAttempts || !c.reduce(limit, keep) {
			return nil, err
		}
	}
}

// takeSlot reserves room for one descriptor and returns the limit that applied. It waits only for
// opens and reads that are in progress. Those never wait for a second slot, so any limit is free of
// deadlocks.
func (c *Cache) takeSlot() (limit int) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for c.slots >= c.limitLocked() {
		if c.clock.Len() == 0 {
			c.changed.Wait()
			continue
		}
		c.evicting.Store(true)
		d := c.detachLocked(c.victimLocked())
		c.mu.Unlock()
		d.release()
		<-d.closed // a close error cannot lose data, because the file was only read
		c.mu.Lock()
		c.slots--
		c.changed.Broadcast()
	}
	c.slots++
	return c.limitLocked()
}

func (c *Cache) freeSlot() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.slots--
	c.changed.Broadcast()
}

func (c *Cache) limitLocked() int {
	if c.reduced > 0 && time.Since(c.reducedAt) < reduceFor {
		return c.reduced
	}
	return c.limit
}

// reduce lowers the limit to three quarters of the descriptors in use, which also leaves room for
// the rest of the process. failed is the limit under which an open failed. reduce reports whether
// another attempt may succeed.
func (c *Cache) reduce(failed, keep int) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.limitLocked() < failed {
		return true // a concurrent open has reduced it
	}
	if c.slots <= keep {
		return false
	}
	c.reduced, c.reducedAt = max(c.slots*3/4, keep, 1), time.Now()
	return true
}

// victimLocked returns the first file that is not being read and has not been read since it was
// last examined. If there is none, it returns any file. The clock must not be empty.
func (c *Cache) victimLocked() *File {
	for range 2 * c.clock.Len() {
		f := c.clock.Front().Value.(*File)
		if !f.used.Swap(false) && f.open.Load().refs.Load() == 1 {
			break
		}
		c.clock.MoveToBack(f.place)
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
	if f.last != nil {
		c.reopens++
	}
	f.last, f.place = d, c.clock.PushBack(f)
	f.open.Store(d)
	c.changed.Broadcast()
	return d
}

// detachLocked hides the descriptor of f from new reads and returns it, or nil if f has none. The
// caller releases the cache's reference, and frees the slot once the descriptor is closed.
func (c *Cache) detachLocked(f *File) *descriptor {
	d := f.open.Swap(nil)
	if d != nil {
		c.clock.Remove(f.place)
	}
	return d
}
