package remote

import (
	"bytes"
	"context"
	"errors"
	"io"
	"path/filepath"
	"sync"
	"sync/atomic"
	"time"

	"kvd/lsm/internal/datadir"
	"kvd/lsm/vfs"
	"kvd/sstable"
)

const (
	// ChunkBytes is the unit in which objects are fetched and cached. A request takes 20 to 100 ms
	// regardless of its size, and nearby data is often read next.
	ChunkBytes = 256 << 10
	// maxRequestChunks is the maximum number of chunks in one request, including readahead.
	maxRequestChunks = 8
	// BulkBytes is the size from which the read of a scan bypasses the cache. Such reads come from
	// callers that read a whole SSTable once.
	BulkBytes = 1 << 20
	// maxMemoryBytes limits the chunks that are kept in memory because the file cannot take them.
	maxMemoryBytes = 32 << 20
)

// Cache reads objects and caches their chunks in one local file. The file is unlinked, so it
// disappears with the process. If there is no file or its disk is full, the cache keeps a smaller
// number of chunks in memory. Otherwise a scan would fetch a whole chunk for each block.
//
// Concurrent readers of a chunk share one request. The requests in flight are limited, and most
// fail at once while the store is unresponsive; request.go implements both, in Request, send, await
// and isUnresponsive. The cache does not verify data. Callers check the block checksums and call
// Drop or DropCorrupt after a mismatch.
type Cache struct {
	store objectReader
	ctx   context.Context // canceled when the DB closes
	file  vfs.File        // nil if the DB is read-only

	// MayGrow, if not nil, reports whether the file may take more disk space.
	MayGrow func() bool

	chunkLimit, bulkLimit limiter // bytes in flight for chunks, and for uncached reads

	Requests, Failures, Fetched atomic.Uint64 // totals for metrics; Fetched is in bytes
	// Failed holds a signal if a request has failed since the previous signal was received.
	Failed chan struct{}

	// The times below are nanoseconds since epoch, and 0 means none. If the store hung, every
	// reader would soon be blocked on it. The store therefore counts as unresponsive once
	// waitingSince is unresponsiveAfter old. One request at a time then probes it, and all others
	// fail immediately. If the store responds only with errors, this state ends refusalBackoff
	// after refusedAt.
	epoch        time.Time
	waitingSince atomic.Int64 // start of the oldest request since the last response
	lastResponse atomic.Int64 // time of the last response
	refusedAt    atomic.Int64 // time at which the last request failed; 0 after a success or timeout
	probing      atomic.Bool  // a probe is in flight

	mu           sync.Mutex
	chunks       map[chunkID]*chunk // cached or being fetched
	disk, memory clock              // the slots of the file and of memory; see clock.go
	fileSlots    int                // slots that the file has space for
}

// objectReader is the part of tier.Store that the cache uses.
type objectReader interface {
	ReadAt(ctx context.Context, name string, p []byte, off int64) error
}

type chunkID struct {
	object sstable.ObjectID
	index  int64
}

// chunk is a part of an object that is cached or being fetched. A chunk in the file has no data, so
// that the buffer of its request can be freed.
type chunk struct {
	id chunkID

	// done is non-nil while the chunk is being fetched. Such a chunk only passes the result to the
	// readers that wait for it; a new chunk takes its place in the cache.
	done chan struct{}
	data []byte // immutable, once done is closed
	err  error  // likewise

	// Guarded by Cache.mu.
	slot int  // position in the file
	pins int  // reads and writes of the slot in progress
	used bool // read since the hand of the clock last passed it
}

// NewCache returns a cache of size bytes in dir. If readOnly is set, it creates no file, because
// the directory may be read-only too.
func NewCache(
	ctx context.Context, fsys vfs.FS, dir string, store objectReader, size int64, readOnly bool,
) (*Cache, error) {
	c := &Cache{store: store, ctx: ctx, chunks: make(map[chunkID]*chunk),
		chunkLimit: limiter{unit: ChunkBytes, capacity: maxChunksInFlight * ChunkBytes},
		bulkLimit:  limiter{unit: BulkBytes, capacity: maxBulkInFlight * BulkBytes},
		Failed:     make(chan struct{}, 1),
		epoch:      time.Now().Add(-1), // so that no later time is 0
	}

	c.memory.slots = make([]*chunk, min(size, maxMemoryBytes)/ChunkBytes)
	if readOnly {
		return c, nil
	}

	name := filepath.Join(dir, datadir.CacheFileName)
	file, err := fsys.Create(name)
	if datadir.IsDiskFull(err) { // cache only in memory
		return c, nil
	}
	if err != nil {
		return nil, err
	}
	if err := vfs.RemoveFile(fsys, name); err != nil {
		_ = file.Close()
		return nil, err
	}

	c.file = file
	c.disk.slots = make([]*chunk, size/ChunkBytes)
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
// readahead, and lets a read of at least BulkBytes bypass the cache.
func (c *Cache) ReadAt(
	id sstable.ObjectID, name string, size int64, p []byte, off int64, isScan bool,
) error {
	if off+int64(len(p)) > size {
		return io.ErrUnexpectedEOF
	}

	if isScan && len(p) >= BulkBytes {
		// A store may be a directory on a file server. If that server hangs, a read cannot be
		// canceled, and its buffer stays allocated. An unresponsive store is therefore probed with
		// one byte, before a large buffer is committed to it.
		if c.isUnresponsive() {
			if err := c.Request(name, p[:1], off, false); err != nil {
				return err
			}
		}
		return c.Request(name, p, off, true) // true marks a bulk request
	}

	for len(p) > 0 {
		n, err := c.readSome(id, name, size, p, off, isScan)
		if err != nil {
			return err
		}
		p = p[n:]
		off += int64(n)
	}
	return nil
}

// readSome reads a prefix of p: up to the end of the chunk at off or, on a miss, as much as one
// request returns.
func (c *Cache) readSome(
	id sstable.ObjectID, name string, size int64, p []byte, off int64, isScan bool,
) (n int, err error) {
	c.mu.Lock()
	ch := c.chunks[chunkID{id, off / ChunkBytes}]
	switch {
	case ch == nil: // a miss
		claimed := c.claimLocked(id, size, off, len(p), isScan)
		c.mu.Unlock()
		return c.fetch(claimed, name, size, p, off, isScan)

	case ch.done != nil: // another reader is fetching the chunk
		c.mu.Unlock()
		if err := c.await(ch.done, c.isUnresponsive); err != nil {
			return 0, err
		}
		if ch.err != nil {
			return 0, ch.err
		}
		return copy(p, ch.data[off%ChunkBytes:]), nil

	case ch.data != nil: // the chunk is in memory
		ch.used = true
		c.mu.Unlock()
		return copy(p, ch.data[off%ChunkBytes:]), nil
	}

	// The chunk is in the file. The pin keeps its slot from being reused during the read.
	ch.pins++
	ch.used = true
	c.mu.Unlock()

	n = min(len(p), int(ChunkBytes-off%ChunkBytes))
	_, err = c.file.ReadAt(p[:n], int64(ch.slot)*ChunkBytes+off%ChunkBytes)
	c.mu.Lock()
	ch.pins--
	c.mu.Unlock()

	if err != nil && err != io.EOF { // the local disk failed, so read from the store instead
		c.Drop(id)
		return n, c.Request(name, p[:n], off, false)
	}
	return n, nil
}

// claimLocked chooses the consecutive chunks of one request for n bytes at off, whose first chunk
// is missing, and registers them as being fetched.
//
// A scan also reads ahead. It leaves a run of cached chunks behind it, so a run next to the read
// shows the direction of the scan and how far it has come. The request is extended in that
// direction to half the length of the run, plus one chunk. For example, after 6 cached chunks it
// has 4. There is no readahead if other readers need the capacity for requests.
//
// If concurrent scans overfill the cache, their oldest chunks are evicted first. That shortens
// their runs, and thus their readahead, so few chunks are evicted before they are read.
func (c *Cache) claimLocked(
	id sstable.ObjectID, size, off int64, n int, isScan bool,
) (claimed []*chunk) {
	first := off / ChunkBytes
	chunks := (size + ChunkBytes - 1) / ChunkBytes

	// countRun counts up to limit consecutive chunks that are present, or that are missing. It
	// begins at start, and moves in the direction of step.
	countRun := func(start, step, limit int64, isPresent bool) (count int64) {
		for i := start; count < limit && i >= 0 && i < chunks; i += step {
			if (c.chunks[chunkID{id, i}] != nil) != isPresent {
				break
			}
			count++
		}
		return count
	}
	const forward, backward = 1, -1
	const present, missing = true, false

	needed := (off+int64(n)-1)/ChunkBytes + 1 - first // a block may span several chunks

	// Readahead extends a request to at most a quarter of the cache.
	maxCount := min(maxRequestChunks, int64(max(len(c.disk.slots), len(c.memory.slots))/4))
	if c.isUnresponsive() { // keep the probe small
		needed = min(needed, 2)
		maxCount = 0
	}

	count := countRun(first, forward, min(needed, maxRequestChunks), missing)
	if isScan && count < maxCount && !c.chunkLimit.isBusy() {
		// A run of 2*maxCount-1 chunks yields a request of maxCount, so counting stops there.
		if before := countRun(first-1, backward, 2*maxCount-1, present); before > 0 {
			// A forward scan: extend the request at its end.
			count = countRun(first, forward, max(count, before/2+1), missing)
		} else {
			// A backward scan, if later chunks are cached: extend the request at its start. If it
			// is long enough already, the limit is not positive, and extra is 0.
			after := countRun(first+count, forward, 2*maxCount-1, present)
			extra := countRun(first-1, backward, after/2+1-count, missing)
			first -= extra
			count += extra
		}
	}

	for i := range count {
		ch := &chunk{id: chunkID{id, first + i}, done: make(chan struct{})}
		c.chunks[ch.id] = ch
		claimed = append(claimed, ch)
	}
	return claimed
}

// fetch requests the claimed chunks, caches them, and copies the bytes from off on to p.
func (c *Cache) fetch(
	claimed []*chunk, name string, size int64, p []byte, off int64, isScan bool,
) (n int, err error) {
	r := request{name: name, off: claimed[0].id.index * ChunkBytes}
	r.size = min(int64(len(claimed))*ChunkBytes, size-r.off)
	r.isLong = r.size >= BulkBytes // its duration does not make the store count as unresponsive
	err = c.send(r, &c.chunkLimit, func(data []byte) {
		n = copy(p, data[off-r.off:])
		for i, ch := range claimed {
			// The chunks of a scan are inserted as recently used. The scan is about to read them,
			// so they must not be evicted before the chunks that it has finished.
			c.insert(ch, data[i*ChunkBytes:min((i+1)*ChunkBytes, len(data))], isScan)
		}
	})

	if err != nil {
		c.mu.Lock()
		defer c.mu.Unlock()
		for _, ch := range claimed {
			delete(c.chunks, ch.id)
			ch.err = err
			close(ch.done)
		}
	}
	return n, err
}

// insert caches the data of a claimed chunk, in the file or else in memory, and then wakes the
// readers that wait for it. In that order, a reader that finds the data corrupt can drop it. The
// argument used marks the chunk as recently read, which delays its eviction.
func (c *Cache) insert(claimed *chunk, data []byte, used bool) {
	claimed.data = data
	defer close(claimed.done)

	ch := &chunk{id: claimed.id, used: used, pins: 1}
	c.mu.Lock()
	defer c.mu.Unlock()

	if c.placeLocked(&c.disk, ch) {
		if c.writeLocked(ch.slot, data) {
			c.chunks[ch.id] = ch
			ch.pins = 0
			return
		}
		c.disk.slots[ch.slot] = nil
	}

	if !c.placeLocked(&c.memory, ch) {
		delete(c.chunks, ch.id)
		return
	}

	ch.data = bytes.Clone(data) // data may be part of a larger buffer
	c.chunks[ch.id] = ch
	ch.pins = 0
}

// writeLocked writes a slot of the file, and reports whether it could. It releases mu meanwhile.
func (c *Cache) writeLocked(slot int, data []byte) bool {
	grows := slot >= c.fileSlots
	c.mu.Unlock()
	if grows && c.MayGrow != nil && !c.MayGrow() {
		c.mu.Lock()
		return false
	}

	_, err := c.file.WriteAt(data, int64(slot)*ChunkBytes)
	c.mu.Lock()

	if err == nil {
		c.fileSlots = max(c.fileSlots, slot+1)
	}
	return err == nil
}

// LimitMemory reduces three uses of memory to the given size each: the chunks that the file cannot
// take, and the two kinds of requests in flight. Call it before any read.
func (c *Cache) LimitMemory(bytes int64) {
	c.chunkLimit.capacity = min(c.chunkLimit.capacity, bytes)
	c.bulkLimit.capacity = min(c.bulkLimit.capacity, bytes)
	c.memory.slots = c.memory.slots[:min(int64(len(c.memory.slots)), bytes/ChunkBytes)]
}

// placeLocked gives ch a slot, and reports whether there was one.
func (c *Cache) placeLocked(medium *clock, ch *chunk) bool {
	var evicted *chunk
	ch.slot, evicted = medium.place(ch)
	if evicted != nil && c.chunks[evicted.id] == evicted { // otherwise it was dropped earlier
		delete(c.chunks, evicted.id)
	}
	return ch.slot >= 0
}

// Drop evicts the chunks of an object that is corrupt or obsolete.
func (c *Cache) Drop(id sstable.ObjectID) {
	c.dropIf(func(key chunkID) bool { return key.object == id })
}

// DropCorrupt evicts the chunks in which corruption was found, because one response may have been
// wrong. It keeps the other chunks: if the object itself is corrupt, they may be the only intact
// copy of their data. It reports whether it evicted anything. largeBlocks has the size of each
// block above ChunkBytes, by offset.
func (c *Cache) DropCorrupt(
	id sstable.ObjectID, found []error, largeBlocks map[int64]int,
) (dropped bool) {
	corrupt := map[int64]bool{}
	for _, err := range found {
		if e, ok := errors.AsType[*sstable.CorruptError](err); ok {
			// The error gives only the start of the block, so assume the largest size it can have.
			end := e.Offset + int64(max(largeBlocks[e.Offset], ChunkBytes))
			for at := e.Offset / ChunkBytes; at*ChunkBytes < end; at++ {
				corrupt[at] = true
			}
		}
	}
	return c.dropIf(func(key chunkID) bool { return key.object == id && corrupt[key.index] })
}

// dropIf evicts the cached chunks that match, and reports whether there were any.
func (c *Cache) dropIf(matches func(chunkID) bool) (dropped bool) {
	c.mu.Lock()
	defer c.mu.Unlock()

	for _, slots := range [][]*chunk{c.disk.slots, c.memory.slots} {
		for i, ch := range slots {
			if ch == nil || c.chunks[ch.id] != ch || !matches(ch.id) {
				continue
			}
			delete(c.chunks, ch.id)
			ch.used = false
			dropped = true
			if ch.pins == 0 { // otherwise eviction frees the slot after the read
				slots[i] = nil
			}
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

		ch := &chunk{id: chunkID{id, index}, done: make(chan struct{})}
		c.mu.Lock()
		isNew := c.chunks[ch.id] == nil
		if isNew {
			c.chunks[ch.id] = ch
		}
		c.mu.Unlock()

		if isNew {
			c.insert(ch, data, false)
		}
	}
}
