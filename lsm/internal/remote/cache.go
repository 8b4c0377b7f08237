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
	// ChunkBytes is the unit in which objects are read and kept: a request takes 20 to 100 ms,
	// however little it asks for, and what is near is often wanted next.
	ChunkBytes = 256 << 10
	// maxReadahead bounds the chunks that a request of a scan brings.
	maxReadahead = 8
	// BulkBytes is from when on a read passes the cache by: it is one of a table that is read
	// whole.
	BulkBytes = 1 << 20
	// RequestTimeout is how long a read of an object may take before it fails with ErrTierAway.
	RequestTimeout = 10 * time.Second
	// unresponsiveAfter is from when on a store counts as away that answers nobody.
	unresponsiveAfter = 2 * time.Second
	// refusalBackoff is how long one counts as away that answers, and can serve nobody.
	refusalBackoff = 5 * time.Second
)

// Cache reads objects, and keeps what it has read in one file on the disk. The file has no
// name while it is in use, so it ends with the process.
//
// However many wait for a chunk, there is one request for it. What is read is checked by who asked,
// as each block of a table has a checksum; see drop.
type Cache struct {
	store objectReader
	ctx   context.Context // ends with the DB
	file  vfs.File        // nil: nothing is kept

	Requests, Failures, Fetched atomic.Uint64

	// unanswered is since when there was a request and no answer, by the time since epoch; 0: there
	// is none. After unresponsiveAfter there is one request at a time, and all others fail at once:
	// else everybody who reads would soon wait for the store.
	epoch      time.Time
	unanswered atomic.Int64
	answered   atomic.Int64 // when the last answer came
	refused    atomic.Int64 // when the last request was refused; 0: it had no answer
	probing    atomic.Bool

	mu     sync.Mutex
	chunks map[chunkID]*chunk
	slots  []*chunk // of the file; nil: free
	hand   int      // of the clock that looks for a slot
}

// objectReader is what it needs of a tier.Store.
type objectReader interface {
	ReadAt(ctx context.Context, name string, p []byte, off int64) error
}

type chunkID struct {
	object sstable.ObjectID
	index  int64
}

// chunk is a part of an object that is in the cache or on the way there. Guarded by
// Cache.mu, but for data and err, which are fixed once done is closed.
type chunk struct {
	id      chunkID
	done    chan struct{}
	data    []byte // for those who waited
	err     error
	slot    int // in the file; -1: none yet
	readers int // of the slot
	used    bool
}

// NewCache keeps nothing if the database is only read: the directory may be too.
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

func (c *Cache) Close() error {
	if c == nil || c.file == nil {
		return nil
	}
	return c.file.Close()
}

// ReadAt fills p from off on, of an object of size bytes whose name is name. What a scan reads it
// will go on to read.
func (c *Cache) ReadAt(
	id sstable.ObjectID, name string, size int64, p []byte, off int64, isScan bool,
) error {
	if len(p) >= BulkBytes {
		// In a directory that hangs each request keeps its buffer: a byte finds out whether it
		// does.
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

// readSome reads what the chunk at off has, or all that a request brings.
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
		if err != nil && err != io.EOF { // the disk fails, the object store may not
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
	// A block may begin in one chunk and end in the next: still one request.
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

// readaheadLocked returns how many chunks a scan is to fetch that has come to one: as many as it
// has read before that, and one more. While the store is silent it is one, which finds out whether
// it still is.
func (c *Cache) readaheadLocked(id sstable.ObjectID, first int64) (n int64) {
	most := min(maxReadahead, int64(len(c.slots)/4))
	if c.isUnresponsive() {
		most = 1
	}
	for n = 1; n < most && c.chunks[chunkID{id, first - n}] != nil; n++ {
	}
	return n
}

// await waits for a chunk that somebody else has requested. It gives up, and returns false, when
// the store is silent, but not while that is slow and answers others.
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

// isUnresponsive reports whether the store counts as away.
func (c *Cache) isUnresponsive() bool {
	since, now := c.unanswered.Load(), int64(time.Since(c.epoch))
	if refused := c.refused.Load(); refused != 0 && now-refused >= int64(refusalBackoff) {
		c.unanswered.CompareAndSwap(since, 0) // whoever asks will know soon
		return false
	}
	return since != 0 && now-since >= int64(unresponsiveAfter)
}

// Request reads from the store. One for a bulk of data may take longer than unresponsiveAfter where
// all is well.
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
	// Whoever waits has a deadline also where the store has none, as a directory of a server that
	// is gone. Then the buffer is that of the read for as long as it hangs.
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
	case c.answered.Load() < began: // of a bulk this is known only now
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

// AsUnavailable makes ErrTierAway of every error that says nothing of the object: whether a store
// is not there or refuses, because keys have expired perhaps, what it has may be had later.
func AsUnavailable(err error) error {
	_, damaged := errors.AsType[*kv.CorruptError](err)
	if err == nil || damaged || errors.Is(err, tier.ErrAway) || errors.Is(err, tier.ErrNotFound) ||
		errors.Is(err, io.ErrUnexpectedEOF) {
		return err
	}
	return fmt.Errorf("%w: %w", tier.ErrAway, err)
}

// insert gives a chunk that was fetched a place in the file, or forgets it.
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
	if err != nil { // no room on the disk: nothing depends on it
		c.slots[slot] = nil
		delete(c.chunks, k.id)
		return
	}
	// Who waits has data; from here on the file serves.
	c.chunks[k.id] = &chunk{id: k.id, slot: slot}
	c.slots[slot] = c.chunks[k.id]
}

// evictLocked returns a slot that nobody uses: the first, from the hand of the clock on, that was
// not read since the hand passed it. It is -1 if all are in use.
func (c *Cache) evictLocked() int {
	for range 2 * len(c.slots) {
		at := c.hand
		c.hand = (c.hand + 1) % len(c.slots)
		k := c.slots[at]
		switch {
		case k == nil:
			return at
		case k.slot < 0 || k.readers > 0: // being written, or read
		case k.used:
			k.used = false
		default:
			delete(c.chunks, k.id)
			return at
		}
	}
	return -1
}

// Drop forgets what is kept of an object: it was not what it should be, or is not needed any more.
func (c *Cache) Drop(id sstable.ObjectID) {
	c.dropIf(func(k chunkID) bool { return k.object == id })
}

// DropCorrupt forgets what is kept of an object where it was found damaged: one answer of the store
// may have been wrong. All else stays, in case that the object is damaged. It reports whether there
// was anything to forget.
func (c *Cache) DropCorrupt(id sstable.ObjectID, found []error) (dropped bool) {
	damaged := map[int64]bool{}
	for _, err := range found {
		if e, ok := errors.AsType[*sstable.CorruptError](err); ok {
			at := e.Offset / ChunkBytes
			damaged[at], damaged[at+1] = true, true // a block may end in the next one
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

// Warm keeps of a table that has just moved what somebody reads of it: that costs no request, and
// is there while the store is not.
func (c *Cache) Warm(id sstable.ObjectID, file io.ReaderAt, size int64, use *Usage) {
	for _, index := range use.chunks() {
		off := index * ChunkBytes
		data := make([]byte, min(ChunkBytes, size-off))
		if _, err := file.ReadAt(data, off); err != nil {
			return // the object has it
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

// MinTransferRate is what an upload is given time for, in bytes per second, besides RequestTimeout.
const MinTransferRate = 256 << 10
