package remote

import (
	"context"
	"errors"
	"fmt"
	"io"
	"path/filepath"
	"sync"
	"sync/atomic"
	"time"

	"kvd/lsm/internal/datadir"
	"kvd/lsm/kv"
	"kvd/lsm/tier"
	"kvd/lsm/vfs"
	"kvd/sstable"
)

const (
	// ChunkBytes is the unit in which objects are fetched and cached. A request takes 20 to 100 ms
	// regardless of its size, and nearby data is often read next.
	ChunkBytes = 256 << 10
	// maxReadahead is the maximum number of chunks that a scan reads ahead in one request.
	maxReadahead = 8
	// BulkBytes is the size from which a read bypasses the cache. Such reads come from callers that
	// read a whole SSTable once.
	BulkBytes = 1 << 20
	// RequestTimeout is how long a read may take before it fails with tier.ErrAway.
	RequestTimeout = 10 * time.Second
	// unresponsiveAfter is how long requests may go without any response before the store counts as
	// unresponsive.
	unresponsiveAfter = 2 * time.Second
	// refusalBackoff is how long a store that responds only with errors counts as unresponsive.
	refusalBackoff = 5 * time.Second
)

// Cache reads objects and caches their chunks in one local file. The file is unlinked, so it
// disappears with the process.
//
// Concurrent readers of a chunk share one request. The cache does not verify data. Callers check
// the block checksums and call Drop or DropCorrupt after a mismatch.
type Cache struct {
	store objectReader
	ctx   context.Context // canceled when the DB closes
	file  vfs.File        // nil if caching is disabled

	Requests, Failures, Fetched atomic.Uint64

	// The times below are nanoseconds since epoch. unanswered is the start of the oldest request
	// since the last response, or 0. Once it is unresponsiveAfter old, one request at a time probes
	// the store and all others fail immediately. Otherwise every reader would soon be blocked on
	// the store.
	epoch      time.Time
	unanswered atomic.Int64
	answered   atomic.Int64 // time of the last response
	refused    atomic.Int64 // time at which the last request failed; 0 after a success or timeout
	probing    atomic.Bool

	mu     sync.Mutex
	chunks map[chunkID]*chunk
	slots  []*chunk // the chunk in each slot of file; nil if the slot is free
	hand   int      // next slot that the CLOCK eviction examines
}

// objectReader is the part of tier.Store that the cache uses.
type objectReader interface {
	ReadAt(ctx context.Context, name string, p []byte, off int64) error
}

type chunkID struct {
	object sstable.ObjectID
	index  int64
}

// chunk is a part of an object that is cached or being fetched. Its fields are guarded by Cache.mu,
// except for data and err, which are immutable once done is closed.
type chunk struct {
	id      chunkID
	done    chan struct{}
	data    []byte // for the readers that waited for the request
	err     error
	slot    int // index in Cache.slots; -1 until the chunk is in the file
	readers int // reads of the slot in progress
	used    bool
}

// NewCache returns a cache of size bytes in dir. If readOnly is set, it creates no file and caches
// nothing, because the directory may be read-only too.
func NewCache(
	ctx context.Context, fsys vfs.FS, dir string, store objectReader, size int64, readOnly bool,
) (*Cache, error) {
	c := &Cache{store: store, ctx: ctx, chunks: make(map[chunkID]*chunk),
		epoch: time.Now().Add(-1)}
	if readOnly {
		return c, nil
	}
	name := filepath.Join(dir, datadir.CacheFileName)
	file, err := fsys.Create(name)
	if err != nil {
		return nil, err
	}
	if err := vfs.RemoveFile(fsys, name); err != nil {
		_ = file.Close()
		return nil, err
	}
	c.file, c.slots = file, make([]*chunk, size/ChunkBytes)
	return c, nil
}

// Close closes the cache file. c may be nil.
func (c *Cache) Close() error {
	if c == nil || c.file == nil {
		return nil
	}
	return c.file.Close()
}

// ReadAt fills p from offset off of the named object, which has size bytes. isScan enables
// readahead.
func (c *Cache) ReadAt(
	id sstable.ObjectID, name string, size int64, p []byte, off int64, isScan bool,
) error {
	if len(p) >= BulkBytes {
		// A request to a hung file server keeps its buffer allocated, so probe with one byte first.
		if c.isUnresponsive() {
			if err := c.Request(name, p[:1], off, false); err != nil {
				return err
			}
		}
		return c.Request(name, p, off, true)
	}
	for len(p) > 0 {
		n, err := c.readSome(id, name, size, p, off, isScan)
		if err != nil {
			return err
		}
		p, off = p[n:], off+int64(n)
	}
	return nil
}

// readSome reads a prefix of p: up to the end of the chunk at off or, on a miss, as much as one
// request returns.
func (c *Cache) readSome(
	id sstable.ObjectID, name string, size int64, p []byte, off int64, isScan bool,
) (int, error) {
	first := off / ChunkBytes
	c.mu.Lock()
	k := c.chunks[chunkID{id, first}]
	if k != nil && k.slot >= 0 {
		k.readers++
		k.used = true
		c.mu.Unlock()
		n := min(len(p), int((first+1)*ChunkBytes-off))
		_, err := c.file.ReadAt(p[:n], int64(k.slot)*ChunkBytes+off%ChunkBytes)
		c.mu.Lock()
		k.readers--
		c.mu.Unlock()
		if err != nil && err != io.EOF { // the local disk failed, so read from the store instead
			c.Drop(id)
			return n, c.Request(name, p[:n], off, false)
		}
		return n, nil
	}
	if k != nil {
		c.mu.Unlock()
		if !c.await(k) {
			return 0, errSkipped
		}
		if k.err != nil {
			return 0, k.err
		}
		return copy(p, k.data[off%ChunkBytes:]), nil
	}
	// A block may span two chunks. Fetch both with one request.
	end := off + int64(len(p))
	if isScan {
		end = min(max(end, (first+c.readaheadLocked(id, first))*ChunkBytes), size)
	}
	var fetched []*chunk
	for i := first; i*ChunkBytes < end; i++ {
		if c.chunks[chunkID{id, i}] != nil {
			break
		}
		k := &chunk{id: chunkID{id, i}, done: make(chan struct{}), slot: -1}
		c.chunks[k.id] = k
		fetched = append(fetched, k)
	}
	c.mu.Unlock()
	from := first * ChunkBytes
	data := make([]byte, min(int64(len(fetched))*ChunkBytes, size-from))
	err := c.Request(name, data, from, len(data) >= BulkBytes)
	for i, k := range fetched {
		k.err = err
		if err == nil {
			k.data = data[i*ChunkBytes : min((i+1)*ChunkBytes, len(data))]
		}
		close(k.done)
		c.insert(k)
	}
	if err != nil {
		return 0, err
	}
	return copy(p, data[off-from:]), nil
}

// readaheadLocked returns how many chunks a scan should fetch, starting at chunk first: one more
// than the number of cached chunks directly before it, up to a limit. While the store is
// unresponsive, it returns 1.
func (c *Cache) readaheadLocked(id sstable.ObjectID, first int64) (n int64) {
	most := min(maxReadahead, int64(len(c.slots)/4))
	if c.isUnresponsive() {
		most = 1
	}
	for n = 1; n < most && c.chunks[chunkID{id, first - n}] != nil; n++ {
	}
	return n
}

// await waits for a chunk that another goroutine has requested. It returns false if the store
// becomes unresponsive, but keeps waiting while the store responds to other requests.
func (c *Cache) await(k *chunk) bool {
	for {
		select {
		case <-k.done:
			return true
		case <-time.After(unresponsiveAfter / 8):
			if c.isUnresponsive() {
				return false
			}
		}
	}
}

// isUnresponsive reports whether requests should fail fast; see Cache.unanswered.
func (c *Cache) isUnresponsive() bool {
	since, now := c.unanswered.Load(), int64(time.Since(c.epoch))
	if refused := c.refused.Load(); refused != 0 && now-refused >= int64(refusalBackoff) {
		c.unanswered.CompareAndSwap(since, 0) // the next request will show whether it has recovered
		return false
	}
	return since != 0 && now-since >= int64(unresponsiveAfter)
}

// Request reads from the store, bypassing the cache. A bulk request may take longer than
// unresponsiveAfter on a healthy store, so it counts against the store only if it fails.
func (c *Cache) Request(name string, p []byte, off int64, isBulk bool) error {
	began := int64(time.Since(c.epoch))
	switch {
	case isBulk:
	case c.isUnresponsive():
		if !c.probing.CompareAndSwap(false, true) {
			return errSkipped
		}
		defer c.probing.Store(false)
	default:
		c.unanswered.CompareAndSwap(0, began)
	}
	most := RequestTimeout + time.Duration(len(p)/MinTransferRate)*time.Second
	ctx, cancel := context.WithTimeout(c.ctx, most)
	defer cancel()
	c.Requests.Add(1)
	c.Fetched.Add(uint64(len(p)))
	// Enforce the deadline even if the store ignores ctx, as a directory on a hung file server
	// does. The read gets its own buffer, because it may continue after Request returns.
	data, done := make([]byte, len(p)), make(chan error, 1)
	go func() { done <- c.store.ReadAt(ctx, name, data, off) }()
	var err error
	select {
	case err = <-done:
	case <-ctx.Done():
		err = ctx.Err()
	}
	err = AsUnavailable(err)
	now := int64(time.Since(c.epoch))
	switch isAway := errors.Is(err, tier.ErrAway); {
	case !isAway:
		c.unanswered.Store(0)
		c.answered.Store(now)
	case c.answered.Load() < began: // a bulk request is recorded only here
		c.unanswered.CompareAndSwap(0, began)
	}
	if c.refused.Store(0); err != nil && ctx.Err() == nil {
		c.refused.Store(now)
	}
	if err == nil {
		copy(p, data)
		return nil
	}
	c.Failures.Add(1)
	if c.ctx.Err() != nil {
		return kv.ErrClosed
	}
	return err
}

var errSkipped = fmt.Errorf("%w: request skipped because a recent request failed", tier.ErrAway)

// AsUnavailable wraps in tier.ErrAway every error that says nothing about the object itself.
// Whether the store is unreachable or refuses requests, for example because credentials have
// expired, a later request may succeed.
func AsUnavailable(err error) error {
	_, damaged := errors.AsType[*kv.CorruptError](err)
	if err == nil || damaged || errors.Is(err, tier.ErrAway) || errors.Is(err, tier.ErrNotFound) ||
		errors.Is(err, io.ErrUnexpectedEOF) {
		return err
	}
	return fmt.Errorf("%w: %w", tier.ErrAway, err)
}

// insert writes a fetched chunk to a slot of the file. If that is not possible, it removes the
// chunk from the cache.
func (c *Cache) insert(k *chunk) {
	c.mu.Lock()
	slot := -1
	if k.err == nil {
		slot = c.evictLocked()
	}
	if slot < 0 {
		delete(c.chunks, k.id)
		c.mu.Unlock()
		return
	}
	c.slots[slot] = k
	c.mu.Unlock()
	_, err := c.file.WriteAt(k.data, int64(slot)*ChunkBytes)
	c.mu.Lock()
	defer c.mu.Unlock()
	if err != nil { // for example a full disk; the chunk can be fetched again
		c.slots[slot] = nil
		delete(c.chunks, k.id)
		return
	}
	// The waiting readers keep k.data. Later readers use the file.
	c.chunks[k.id] = &chunk{id: k.id, slot: slot}
	c.slots[slot] = c.chunks[k.id]
}

// evictLocked returns a free slot, evicting by the CLOCK algorithm the first chunk that has not
// been read since the hand last passed it. It returns -1 if all slots are in use.
func (c *Cache) evictLocked() int {
	for range 2 * len(c.slots) {
		at := c.hand
		c.hand = (c.hand + 1) % len(c.slots)
		k := c.slots[at]
		switch {
		case k == nil:
			return at
		case k.slot < 0 || k.readers > 0: // being written or read
		case k.used:
			k.used = false
		default:
			delete(c.chunks, k.id)
			return at
		}
	}
	return -1
}

// Drop evicts the chunks of an object that is corrupt or obsolete.
func (c *Cache) Drop(id sstable.ObjectID) {
	c.dropIf(func(k chunkID) bool { return k.object == id })
}

// DropCorrupt evicts the chunks in which corruption was found, because one response may have been
// wrong. It keeps the other chunks in case the object itself is corrupt. It reports whether it
// evicted anything.
func (c *Cache) DropCorrupt(id sstable.ObjectID, found []error) (dropped bool) {
	damaged := map[int64]bool{}
	for _, err := range found {
		if e, ok := errors.AsType[*sstable.CorruptError](err); ok {
			at := e.Offset / ChunkBytes
			damaged[at], damaged[at+1] = true, true // a block may extend into the next chunk
		}
	}
	return c.dropIf(func(k chunkID) bool { return k.object == id && damaged[k.index] })
}

func (c *Cache) dropIf(is func(chunkID) bool) (dropped bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for i, k := range c.slots {
		if k != nil && k.slot >= 0 && k.readers == 0 && is(k.id) {
			delete(c.chunks, k.id)
			c.slots[i], dropped = nil, true
		}
	}
	return dropped
}

// Warm caches the recently read chunks of an SSTable that has just been uploaded, from its local
// file. That needs no request, and keeps those chunks readable while the store is unavailable.
func (c *Cache) Warm(id sstable.ObjectID, file io.ReaderAt, size int64, use *Usage) {
	for _, index := range use.chunks() {
		off := index * ChunkBytes
		data := make([]byte, min(ChunkBytes, size-off))
		if _, err := file.ReadAt(data, off); err != nil {
			return // the chunk can be fetched from the object
		}
		k := &chunk{id: chunkID{id, index}, done: make(chan struct{}), data: data, slot: -1}
		close(k.done)
		c.mu.Lock()
		isNew := c.chunks[k.id] == nil
		if isNew {
			c.chunks[k.id] = k
		}
		c.mu.Unlock()
		if isNew {
			c.insert(k)
		}
	}
}

// MinTransferRate is the slowest transfer, in bytes per second, that timeouts allow for in addition
// to RequestTimeout.
const MinTransferRate = 256 << 10
