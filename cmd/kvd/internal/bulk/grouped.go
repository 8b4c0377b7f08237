package bulk

import (
	"bytes"
	"cmp"
	"context"
	"encoding/binary"
	"errors"
	"slices"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"kvd/cmd/kvd/internal/formats"
	"kvd/replication/client"
	"kvd/replication/fields"
	"kvd/replication/ring"
)

// groupedChunkBytes limits a chunk. It holds about 100 pairs of 100 bytes for each partition. Two
// chunks are in memory at most.
const groupedChunkBytes = 12 << 20

// groupedLoader imports pairs into a cluster. It collects them in chunks and writes each chunk in
// the order of the partitions, because a cluster replicates the pairs of one partition together.
//
// One chunk is written while the next is being filled. As soon as that write ends, the next chunk
// is written, however little it holds. Slow input therefore makes small chunks, and no pair waits
// for further input.
//
// Within a chunk, only the last pair of each key is written. Chunks never overlap in time, so the
// last pair with a given key wins. The totals of the import (see Importer.count) include the
// earlier pairs too, because they must not depend on the boundaries of the chunks.
type groupedLoader struct {
	im *Importer

	mu         sync.Mutex
	changed    sync.Cond
	chunk      *groupedChunk // is being filled
	isFinished bool          // the input has ended
	err        error         // of the chunk that has failed
}

// groupedChunk holds pairs by partition, each in the order of the input. The pairs are encoded, so
// that those of one batch are adjacent in memory, and the garbage collector need not scan them.
type groupedChunk struct {
	parts [ring.Partitions][]byte
	bytes int
	order []keyAt // reused by appendLatest
}

// keyAt is a key and the offset of its pair in the buffer of its partition.
type keyAt struct {
	key    []byte
	offset int
}

// add encodes a pair into the buffer of its partition. end is its expiry time, or zero for none.
func (c *groupedChunk) add(key, value []byte, end time.Time) {
	part := &c.parts[ring.PartitionOf(key)]
	before := len(*part)
	millis := uint64(0)
	if !end.IsZero() {
		millis = uint64(end.UnixMilli()) // positive, because the pair has not expired
	}
	*part = binary.AppendUvarint(fields.AppendField(fields.AppendField(*part, key), value), millis)
	c.bytes += len(*part) - before
}

// latestPair is the last pair of a key in a chunk.
type latestPair struct {
	client.Pair
	replaced [][]byte // the values of the earlier pairs
}

// appendLatest appends the last pair of each key of a partition to dst. The pairs are sorted by
// key, and valid until reset.
func (c *groupedChunk) appendLatest(dst []latestPair, part int) []latestPair {
	var replaced [][]byte
	encoded := c.parts[part]
	c.order = c.order[:0]
	for d := (fields.Decoder{Rest: encoded}); len(d.Rest) > 0; {
		offset := len(encoded) - len(d.Rest)
		key := d.Field()
		d.Field()   // skips the value
		d.Uvarint() // skips the expiry time
		c.order = append(c.order, keyAt{key: key, offset: offset})
	}

	slices.SortFunc(c.order, func(a, b keyAt) int {
		return cmp.Or(bytes.Compare(a.key, b.key), a.offset-b.offset)
	})
	for i, k := range c.order {
		d := fields.Decoder{Rest: encoded[k.offset:]}
		p := client.Pair{Key: d.Field(), Value: d.Field(), Expires: TimeOf(d.Uvarint())}
		if i+1 < len(c.order) && bytes.Equal(k.key, c.order[i+1].key) {
			replaced = append(replaced, p.Value)
			continue
		}
		dst = append(dst, latestPair{p, replaced})
		replaced = nil
	}
	return dst
}

// reset empties the chunk. It keeps only buffers of about the average size: with input that is
// sorted by partition, each would in turn grow to the size of a whole chunk.
func (c *groupedChunk) reset() {
	for i, part := range c.parts {
		c.parts[i] = part[:0]
		if cap(part) > 2*groupedChunkBytes/ring.Partitions {
			c.parts[i] = nil
		}
	}
	c.bytes = 0
}

func newGroupedLoader(im *Importer) *groupedLoader {
	l := &groupedLoader{im: im, chunk: new(groupedChunk)}
	l.changed.L = &l.mu
	return l
}

// add imports a pair. It waits while the chunk is full, and returns the error of an earlier chunk.
func (l *groupedLoader) add(it formats.Pair) error {
	value, ok := l.im.loadOrSkip(it)
	if !ok {
		return nil
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	for l.err == nil && l.chunk.bytes >= groupedChunkBytes {
		l.changed.Wait()
	}
	if l.err == nil {
		l.chunk.add(it.Key, value, it.Expires)
		l.changed.Broadcast()
	}
	return l.err
}

// finish ends the input.
func (l *groupedLoader) finish() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.isFinished = true
	l.changed.Broadcast()
}

// run writes chunks until one fails, or all pairs of a finished input are written.
func (l *groupedLoader) run(ctx context.Context) error {
	for c := l.swap(new(groupedChunk)); c.bytes > 0; c = l.swap(c) {
		if err := l.load(ctx, c); err != nil {
			l.mu.Lock()
			defer l.mu.Unlock()
			l.err = err
			l.changed.Broadcast()
			return err
		}
	}
	return nil
}

// swap replaces the current chunk with an empty one, and returns it. It first waits for a pair or
// for the end of the input.
func (l *groupedLoader) swap(empty *groupedChunk) *groupedChunk {
	l.mu.Lock()
	defer l.mu.Unlock()
	for l.chunk.bytes == 0 && !l.isFinished {
		l.changed.Wait()
	}
	c := l.chunk
	l.chunk = empty
	l.changed.Broadcast()
	return c
}

// load writes, verifies and reports a chunk, and empties it.
func (l *groupedLoader) load(ctx context.Context, c *groupedChunk) error {
	defer c.reset()
	group, running := errgroup.WithContext(ctx)
	group.SetLimit(importWorkers)
	b := new(importBatch)
	start := func() {
		full := b
		group.Go(func() error { return l.im.write(running, full) })
		b = new(importBatch)
	}

	var pairs []latestPair
	for part := 0; part < len(c.parts) && running.Err() == nil; part++ {
		pairs = c.appendLatest(pairs[:0], part)
		if b.pairs() > 0 && b.pairs()+len(pairs) > importBatchPairs {
			start() // keep the partition in one batch
		}
		for _, p := range pairs {
			if b.pairs() == importBatchPairs ||
				(b.pairs() > 0 && b.bytes+pairBytes(p.Key, p.Value) > importBatchBytes) {
				start()
			}
			b.addNew(p.Key, p.Value, p.Expires)
			b.setReplaced(p.Key, p.replaced)
		}
	}

	start()
	if err := group.Wait(); err != nil {
		return err
	}
	return ctx.Err()
}

// runGrouped imports all pairs that walk emits into a cluster.
func (im *Importer) runGrouped(ctx context.Context, walk walkFunc) error {
	l := newGroupedLoader(im)
	reading, stopReading := context.WithCancel(ctx)
	written := make(chan error)
	go func() {
		err := l.run(ctx)
		stopReading()
		written <- err
	}()

	var key []byte
	readErr := walk(reading, func(it formats.Pair) error {
		key = append(append(key[:0], im.Options.Prefix...), it.Key...)
		it.Key = key
		return l.add(it)
	}, im.Report)

	l.finish() // the pairs before an unreadable part of the input are still written
	writeErr := <-written
	if errors.Is(readErr, writeErr) || errors.Is(readErr, context.Canceled) {
		return cmp.Or(writeErr, readErr) // both are nil, or have the same cause
	}
	return errors.Join(readErr, writeErr)
}
