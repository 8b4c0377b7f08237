package standalone

import (
	"bytes"
	"context"
	"errors"
	"sync"

	"kvd/lsm"
	"kvd/replication/ring"
)

// A conversion makes a standalone node the first member of a cluster, by copying each key to its
// place in the cluster's layout; see convert.go. It copies most data in chunks, which it ingests as
// SSTables, so that the copies bypass the WAL and the memtable. The alternative is pages, which are
// small ordinary batches. The cursor of the conversion, which is the last key copied, advances in
// the same manifest edit as the ingestion. Exactly the keys up to the cursor therefore have copies,
// even after a crash.
//
// Clients keep writing while a chunk is built. A key that is written after the chunk has read it
// has no stored copy to update yet, so the write only records the key. The recorded keys are copied
// again into the overlay, a batch that the engine applies atomically with the ingested tables and
// that overrides them; see lsm.IngestOptions.

const (
	// chunkBytes is the size of the copies in one chunk. Less than 1/minChunkShare of that is
	// cheaper to copy in pages.
	chunkBytes, minChunkShare = 32 << 20, 8
	// The keys that were written during a chunk are copied in rounds. User writes are blocked
	// during the last round, which begins when at most maxPagePairs keys are left, or after
	// maxRounds. The chunk is canceled if more than maxLockedKeys are left then.
	maxRounds, maxLockedKeys = 4, 8 * maxPagePairs
	// The chunk is also canceled if the recorded keys take more than maxWrittenBytes. Each takes
	// about writtenKeyOverhead in addition to its length.
	maxWrittenBytes, writtenKeyOverhead = 16 << 20, 48
)

// errChunkCanceled means that a chunk has had no effect, and that pages must copy its keys.
var errChunkCanceled = errors.New("the chunk of the conversion was canceled")

// chunk holds the copies of the keys after the cursor, up to last, until they are ingested.
type chunk struct {
	store  *Store
	yield  func()
	parts  [ring.Partitions]lsm.Batch // each in key order
	bytes  int
	pairs  int
	cursor []byte // of the conversion, when the chunk began
	last   []byte // the last key that was read; guarded by Store.writes
	locked bool   // the overlay has locked Store.writes

	mu           sync.Mutex
	written      map[string]struct{} // keys up to last whose copies are outdated; nil if too many
	writtenBytes int                 // memory of written
}

// noteWrite records a write of a key after the cursor, unless the chunk has yet to read that key.
// The caller holds Store.writes until the write is visible.
func (c *chunk) noteWrite(key []byte) {
	if bytes.Compare(key, c.last) > 0 {
		return
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if _, isKnown := c.written[string(key)]; isKnown || c.written == nil {
		return
	}
	c.written[string(key)] = struct{}{}
	c.writtenBytes += len(key) + writtenKeyOverhead
	if c.writtenBytes > maxWrittenBytes {
		c.written = nil
	}
}

// convertChunk advances the conversion by about size bytes, and returns the number of pairs copied.
// It returns errChunkCanceled if the conversion is not copying, or has too little data left. It
// calls yield between steps, without holding a lock. Calls must not overlap.
func (s *Store) convertChunk(ctx context.Context, size int, yield func()) (pairs int, err error) {
	conv := &s.conversion
	c := &chunk{store: s, yield: yield, written: make(map[string]struct{})}
	s.writes.Lock()
	conv.chunk = c
	c.cursor = conv.cursor
	c.last = conv.cursor
	s.writes.Unlock()
	defer func() {
		if !c.locked {
			s.writes.Lock()
		}
		conv.chunk = nil
		s.writes.Unlock()
	}()

	for more := true; more && c.bytes < size; yield() {
		if more, err = c.readPage(); err != nil || ctx.Err() != nil {
			return 0, errors.Join(err, ctx.Err())
		}
	}

	if c.pairs == 0 || c.bytes < size/minChunkShare {
		return 0, errChunkCanceled
	}

	err = s.db.Ingest(ctx, nil, lsm.IngestOptions{Build: c.writeTables, Overlay: c.writeOverlay})
	if err != nil {
		return 0, err
	}
	conv.cursor = c.last // writeOverlay has left Store.writes locked
	return c.pairs, nil
}

// isCurrent reports whether the conversion still continues where the chunk began, and all written
// keys have been recorded. The caller holds Store.writes exclusively.
func (c *chunk) isCurrent() bool {
	conv := &c.store.conversion
	isCopying := c.store.writes.err == nil && conv.self != "" && conv.phase == copying
	return isCopying && bytes.Equal(conv.cursor, c.cursor) && c.written != nil
}

// readPage adds the next keys to the chunk, and reports whether more may follow.
func (c *chunk) readPage() (more bool, err error) {
	conv := &c.store.conversion
	c.store.writes.Lock()
	defer c.store.writes.Unlock()

	if !c.isCurrent() {
		return false, errChunkCanceled
	}
	if err := c.store.checkDiskSpace(0); err != nil { // 0: only SpareDiskBytes must be free
		return false, err
	}

	it := c.store.iterAfter(c.last)
	last := bytes.Clone(c.last)
	pairs := 0
	size := 0
	for pairs < maxPagePairs && size < maxPageBytes && it.Next() {
		b := &c.parts[ring.PartitionOf(it.Key())]
		before := b.Bytes()
		conv.copier.copyCurrent(b, it)
		pairs++
		size = size + b.Bytes() - before
		last = append(last[:0], it.Key()...)
	}

	c.pairs += pairs
	c.bytes += size
	c.last = last
	c.store.throttle.ChargeTransfer(0, size) // it only counts bytes, so the time can be 0
	return pairs > 0, it.Close()
}

// writeTables writes the copies to the tables of the ingestion, and frees each part afterward.
func (c *chunk) writeTables(w lsm.IngestWriter) (err error) {
	for part := range c.parts {
		b := &c.parts[part]
		b.Each(func(_ lsm.Kind, key, value []byte) bool {
			err = w.Put(key, value)
			c.yield()
			return err == nil
		})
		if err = errors.Join(err, b.Err()); err != nil {
			return err
		}
		*b = lsm.Batch{}
	}
	return nil
}

// writeOverlay adds the current copies of the written keys and the new cursor to b. If it succeeds,
// it returns with Store.writes locked, so that no further write precedes the end of the ingestion.
func (c *chunk) writeOverlay(b *lsm.Batch, _ func([]byte) ([]byte, error)) error {
	for round := 1; !c.locked; round++ {
		c.store.writes.Lock() // the recorded writes are then visible
		written := c.written
		isCurrent := c.isCurrent()
		c.written = make(map[string]struct{})
		c.writtenBytes = 0
		isCanceled := !isCurrent || (round == maxRounds && len(written) > maxLockedKeys)
		c.locked = !isCanceled && (len(written) <= maxPagePairs || round == maxRounds)
		if !c.locked {
			c.store.writes.Unlock()
		}
		if isCanceled {
			return errChunkCanceled
		}

		for key := range written {
			if err := c.copyAgain(b, []byte(key)); err != nil {
				return err
			}
		}

		if !c.locked {
			c.yield()
		}
	}

	record := c.store.record()
	record.cursor = c.last
	record.saveTo(b)
	return nil
}

// copyAgain adds the current copy of key to b, or its deletion.
func (c *chunk) copyAgain(b *lsm.Batch, key []byte) error {
	conv := &c.store.conversion
	if b.Bytes() > chunkBytes {
		return errChunkCanceled // clients have rewritten more data than a whole chunk holds
	}
	if !c.locked {
		c.store.writes.RLock()
		defer c.store.writes.RUnlock()
	}
	// The range holds only key. The time 0 includes expired values.
	it := c.store.IterAt(key, append(key[:len(key):len(key)], 0), 0)
	if it.Next() {
		conv.copier.copyCurrent(b, it)
	} else {
		deleteCopy(b, key)
	}
	return it.Close()
}
