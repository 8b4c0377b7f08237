package bulk

import (
	"bytes"
	"cmp"
	"context"
	"encoding/binary"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"kvd/cmd/kvd/internal/formats"
	"kvd/replication"
	"kvd/replication/fields"
	"kvd/replication/ring"
)

// groupedChunkBytes limits a chunk. It holds about 100 pairs of 100 bytes for each partition. Two
// chunks are in memory at most.
const groupedChunkBytes = 12 << 20

// groupedLoader imports pairs into a cluster. It collects them in chunks and writes each chunk in
// the order of the partitions, because a cluster replicates the pairs of one partition together.
//
// A chunk is written while the next is being read. The next one ends with the first pair that
// arrives after that write, so slow input makes small chunks. Within a chunk, only the last pair of
// each key is written. Chunks never overlap in time, so the last pair with a given key wins.
type groupedLoader struct {
	im      *Importer
	chunk   *groupedChunk
	spare   *groupedChunk // is being written while loading is not nil
	loading chan error    // receives the result of the chunk in progress; nil if there is none
}

// groupedChunk holds pairs by partition, each in the order of the input. The pairs are encoded, so
// that those of one batch are adjacent in memory, and the garbage collector need not scan them.
type groupedChunk struct {
	parts        [ring.Partitions][]byte
	pairs, bytes int
	order        []keyAt // reused by appendLatest
}

// keyAt is a key and the offset of its pair in the buffer of its partition.
type keyAt struct {
	key    []byte
	offset int
}

func (c *groupedChunk) add(key, value []byte, end time.Time) {
	part := &c.parts[ring.PartitionOf(key)]
	before, millis := len(*part), uint64(0)
	if !end.IsZero() {
		millis = uint64(end.UnixMilli()) // positive, because the pair has not expired
	}
	*part = binary.AppendUvarint(fields.AppendField(fields.AppendField(*part, key), value), millis)
	c.pairs++
	c.bytes += len(*part) - before
}

// appendLatest appends the last pair of each key of a partition to dst. The pairs are sorted by
// key, and valid until reset.
func (c *groupedChunk) appendLatest(dst []replication.Pair, part int) []replication.Pair {
	encoded := c.parts[part]
	c.order = c.order[:0]
	for d := (fields.Decoder{Rest: encoded}); len(d.Rest) > 0; d.Uvarint() {
		c.order = append(c.order, keyAt{offset: len(encoded) - len(d.Rest)})
		c.order[len(c.order)-1].key, _ = d.Field(), d.Field()
	}
	slices.SortFunc(c.order, func(a, b keyAt) int {
		return cmp.Or(bytes.Compare(a.key, b.key), a.offset-b.offset)
	})
	for i, k := range c.order {
		if i+1 < len(c.order) && bytes.Equal(k.key, c.order[i+1].key) {
			continue
		}
		d := fields.Decoder{Rest: encoded[k.offset:]}
		dst = append(dst,
			replication.Pair{Key: d.Field(), Value: d.Field(), Expires: TimeOf(d.Uvarint())})
	}
	return dst
}

// reset empties the chunk. It keeps only buffers of about the average size: with input that is
// sorted by partition, each would in turn grow to the size of a whole chunk.
func (c *groupedChunk) reset() {
	for i, part := range c.parts {
		if c.parts[i] = part[:0]; cap(part) > 2*groupedChunkBytes/ring.Partitions {
			c.parts[i] = nil
		}
	}
	c.pairs, c.bytes = 0, 0
}

func newGroupedLoader(im *Importer) *groupedLoader {
	return &groupedLoader{im: im, chunk: new(groupedChunk), spare: new(groupedChunk)}
}

// add imports a pair. It returns the error of an earlier chunk.
func (l *groupedLoader) add(ctx context.Context, it formats.Pair) error {
	value, ok := l.im.fetch(it)
	if !ok {
		return nil
	}
	c := l.chunk
	c.add(it.Key, value, it.Expires)
	isBusy := l.loading != nil && len(l.loading) == 0
	isSmall := c.pairs < importBatchPairs && c.bytes < importBatchBytes
	if c.bytes < groupedChunkBytes && (isBusy || isSmall) {
		return nil
	}
	return l.flush(ctx)
}

// flush waits for the previous chunk, and starts to write the current one.
func (l *groupedLoader) flush(ctx context.Context) error {
	if err := l.wait(); err != nil {
		return err
	}
	c, done := l.chunk, make(chan error, 1)
	l.chunk, l.spare, l.loading = l.spare, c, done
	go func() { done <- l.load(ctx, c) }()
	return nil
}

// wait returns the result of the chunk in progress.
func (l *groupedLoader) wait() error {
	if l.loading == nil {
		return nil
	}
	err := <-l.loading
	l.loading = nil
	return err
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
	var pairs []replication.Pair
	for part := 0; part < len(c.parts) && running.Err() == nil; part++ {
		pairs = c.appendLatest(pairs[:0], part)
		if b.pairs() > 0 && b.pairs()+len(pairs) > importBatchPairs {
			start() // keep the partition in one batch
		}
		for _, p := range pairs {
			if b.pairs() == importBatchPairs ||
				b.pairs() > 0 && b.bytes+pairBytes(p.Key, p.Value) > importBatchBytes {
				start()
			}
			b.addNew(p.Key, p.Value, p.Expires)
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
	var writeErr error
	var key []byte
	readErr := walk(ctx, func(it formats.Pair) error {
		key = append(append(key[:0], im.Options.Prefix...), it.Key...)
		it.Key = key
		writeErr = l.add(ctx, it)
		return writeErr
	}, im.Report)
	// The pairs before an unreadable part of the input are still written.
	if writeErr == nil {
		if writeErr = l.flush(ctx); writeErr == nil {
			writeErr = l.wait()
		}
	}
	return cmp.Or(readErr, writeErr)
}
