package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/cespare/xxhash/v2"
	"golang.org/x/sync/errgroup"
	"golang.org/x/sync/semaphore"

	"kvd/lsm"
	"kvd/replication"
)

const (
	importWorkers    = 8
	importReads      = 16 // at once, by each worker
	importBatchBytes = 512 << 10
	importBatchPairs = 256
	importPairBytes  = 16       // what a batch needs for a pair besides key and value, at most
	importQueueBytes = 64 << 20 // of values that wait for a worker
)

// importer moves pairs from a source into a store. A key always goes to the same worker, which
// writes one batch after the other: of two pairs with one key the later one wins, as in the
// source. Memory is bounded by the workers' batches and the items on their way.
type importer struct {
	store   store
	options importOptions
	report  *bulkReport
	show    *progress
	load    func(it item) ([]byte, error)
	file    string // as in source
	pace    importPace
}

// run imports everything. When it returns nil all of it is durable.
func (im *importer) run(ctx context.Context,
	walk func(context.Context, func(item) error, *bulkReport) error) error {
	group, running := errgroup.WithContext(ctx)
	lanes := make([]chan item, importWorkers)
	waiting := semaphore.NewWeighted(importQueueBytes)
	for i := range lanes {
		lanes[i] = make(chan item, 2*importBatchPairs)
		group.Go(func() error { return im.work(running, lanes[i], waiting) })
	}
	group.Go(func() error {
		defer func() {
			for _, lane := range lanes {
				close(lane)
			}
		}()
		return walk(running, func(it item) error {
			if im.options.dir == "" {
				it.key = append([]byte(im.options.prefix), it.key...)
			}
			if err := waiting.Acquire(running, it.queued()); err != nil {
				return err
			}
			select {
			case lanes[xxhash.Sum64(it.key)%importWorkers] <- it:
				return nil
			case <-running.Done():
				return running.Err()
			}
		}, im.report)
	})
	if err := group.Wait(); err != nil {
		return err
	}
	return im.settle(ctx)
}

// settle makes durable what the batches were not: what is reported as imported survives power
// loss, also what an earlier import left and --resume found.
func (im *importer) settle(ctx context.Context) error {
	if err := im.store.Flush(ctx); err != nil {
		return fmt.Errorf("sync the imported data to disk: %w", err)
	}
	return nil
}

// work writes the items of one lane in batches.
func (im *importer) work(ctx context.Context, lane <-chan item,
	waiting *semaphore.Weighted) error {
	var b importBatch
	for it := range lane {
		// Before it is written: its batch may wait for the items that wait for this.
		waiting.Release(it.queued())
		value, ok := im.fetch(it)
		if !ok {
			continue
		}
		if b.pairs() > 0 && b.bytes+pairBytes(it.key, value) > importBatchBytes {
			if err := im.write(ctx, &b); err != nil {
				return err
			}
		}
		b.add(it.key, value, it.end)
		if b.pairs() >= importBatchPairs {
			if err := im.write(ctx, &b); err != nil {
				return err
			}
		}
	}
	if ctx.Err() != nil {
		return ctx.Err()
	}
	return im.write(ctx, &b)
}

// fetch returns the value of an item, and false for one that is left out.
func (im *importer) fetch(it item) ([]byte, bool) {
	value, err := im.fitting(it)
	if err != nil {
		_, large := errors.AsType[*lsm.ValueSizeError](err)
		failure := !large || it.file == "" || !im.options.skipLarge
		im.leaveOut(it, err, failure && !errors.Is(err, errExpired))
	}
	return value, err == nil
}

// fitting reads the value of an item if key and value are within bounds.
func (im *importer) fitting(it item) ([]byte, error) {
	if hasExpired(it.end) {
		return nil, errExpired
	}
	keyMax, valueMax := limits(im.store)
	if len(it.key) == 0 || len(it.key) > keyMax {
		return nil, &lsm.KeySizeError{Bytes: len(it.key), Max: keyMax}
	}
	if it.size > int64(valueMax) { // told without reading it
		return nil, &lsm.ValueSizeError{Bytes: int(it.size), Max: valueMax}
	}
	value, err := im.load(it)
	if err == nil && len(value) > valueMax { // the file has grown
		err = &lsm.ValueSizeError{Bytes: len(value), Max: valueMax}
	}
	return value, err
}

var errExpired = errors.New("the value has already expired")

// leaveOut reports an item that was not written.
func (im *importer) leaveOut(it item, err error, failure bool) {
	name, reason := it.file, err.Error()
	if it.line > 0 {
		name, reason = placeIn(im.file, it.line, it.column), shortened(it.key)+": "+reason
	}
	im.report.leaveOut(name, reason, failure)
}

// write applies the batch, reads it back and empties it.
func (im *importer) write(ctx context.Context, b *importBatch) error {
	defer b.reset()
	if im.options.resume {
		if err := im.passOver(ctx, b); err != nil {
			return err
		}
	}
	if b.pairs() == 0 {
		return nil
	}
	if _, inCluster := im.store.(clusterStore); inCluster {
		end, start := im.pace.begin(), time.Now()
		defer func() { end(time.Since(start)) }()
	}
	if err := im.apply(ctx, b); err != nil {
		return fmt.Errorf("write batch: %w (continue with --resume)", err)
	}
	if im.options.verify {
		if err := im.readBack(ctx, b); err != nil {
			return err
		}
		im.report.verify(b.pairs())
	}
	for i, key := range b.keys {
		im.report.wrote(key, b.values[i])
		im.show.add(len(b.values[i]))
	}
	return nil
}

// apply writes what stays in one batch where the store takes such.
func (im *importer) apply(ctx context.Context, b *importBatch) error {
	to, takesBatches := im.store.(batchStore)
	d := lsm.Durability(im.options.durability)
	var pairs []replication.Pair
	b.batch.Reset()
	for i, key := range b.keys {
		if takesBatches && b.ends[i].IsZero() {
			b.batch.Put(key, b.values[i])
		} else {
			pairs = append(pairs,
				replication.Pair{Key: key, Value: b.values[i], Expires: b.ends[i]})
		}
	}
	if b.batch.Len() > 0 {
		if err := to.Apply(ctx, &b.batch, d); err != nil {
			return err
		}
	}
	return putLiving(ctx, im.store, pairs, d)
}

// passOver takes out of the batch what the store has already. A key is in the batch once, so of
// two pairs with it only the later one counts. What expires is written again: it may be there
// without its end.
func (im *importer) passOver(ctx context.Context, b *importBatch) error {
	equal := make([]bool, b.pairs())
	err := im.look(ctx, b, func(i int, there []byte, err error) error {
		equal[i] = err == nil && b.ends[i].IsZero() && bytes.Equal(there, b.values[i])
		if errors.Is(err, lsm.ErrNotFound) {
			return nil
		}
		return err
	})
	if err != nil {
		return err
	}
	kept := 0
	for i, key := range b.keys {
		if equal[i] {
			im.report.found(key, b.values[i])
			im.show.add(len(b.values[i]))
			continue
		}
		b.keys[kept], b.values[kept], b.ends[kept] = key, b.values[i], b.ends[i]
		kept++
	}
	clear(b.values[kept:])
	b.keys, b.values, b.ends = b.keys[:kept], b.values[:kept], b.ends[:kept]
	return nil
}

// readBack compares what the store has with the batch.
func (im *importer) readBack(ctx context.Context, b *importBatch) error {
	return im.look(ctx, b, func(i int, there []byte, err error) error {
		if hasExpired(b.ends[i]) {
			return nil
		}
		if err != nil {
			return fmt.Errorf("verify %s: %w (continue with --resume)", printable(b.keys[i]), err)
		}
		if !bytes.Equal(there, b.values[i]) {
			return fmt.Errorf("verify %s: the stored value differs from the imported value; "+
				"another client may be writing this key", printable(b.keys[i]))
		}
		return nil
	})
}

// look shows see what the store has of every pair of the batch. It asks for several at once, as a
// node takes longer to answer than to read.
func (im *importer) look(ctx context.Context, b *importBatch,
	see func(i int, there []byte, err error) error) error {
	group, ctx := errgroup.WithContext(ctx)
	for first := range min(importReads, b.pairs()) {
		group.Go(func() error {
			var there []byte
			for i := first; i < b.pairs(); i += importReads {
				var err error
				there, err = im.store.Get(ctx, b.keys[i], there[:0])
				if err = see(i, there, err); err != nil {
					return err
				}
			}
			return nil
		})
	}
	return group.Wait()
}

// importBatch is the pairs of a batch, each key once.
type importBatch struct {
	batch  lsm.Batch
	keys   [][]byte
	values [][]byte
	ends   []time.Time    // of the values
	place  map[string]int // key -> index
	bytes  int            // of what was added, by pairBytes
}

// pairBytes bounds the share of one pair in the encoded batch.
func pairBytes(key, value []byte) int { return len(key) + len(value) + importPairBytes }

func (b *importBatch) pairs() int { return len(b.keys) }

func (b *importBatch) add(key, value []byte, end time.Time) {
	if b.place == nil {
		b.place = map[string]int{}
	}
	b.bytes += pairBytes(key, value)
	if i, ok := b.place[string(key)]; ok {
		b.values[i], b.ends[i] = value, end
		return
	}
	b.place[string(key)] = len(b.keys)
	b.keys = append(b.keys, key)
	b.values, b.ends = append(b.values, value), append(b.ends, end)
}

func (b *importBatch) reset() {
	clear(b.values) // let go of the memory
	b.keys, b.values, b.ends, b.bytes = b.keys[:0], b.values[:0], b.ends[:0], 0
	clear(b.place)
}

// putLiving writes pairs to a store. Those that have expired meanwhile are passed over, also if
// that was on their way.
func putLiving(ctx context.Context, s store, pairs []replication.Pair, d lsm.Durability) error {
	isOver := func(pair replication.Pair) bool { return hasExpired(pair.Expires) }
	for {
		if pairs = slices.DeleteFunc(pairs, isOver); len(pairs) == 0 {
			return nil
		}
		err := s.putAll(ctx, pairs, d)
		if !errors.Is(err, replication.ErrBadRequest) || !slices.ContainsFunc(pairs, isOver) {
			return err
		}
	}
}

// hasExpired reports whether a value has ended that ends at a time; zero is never.
func hasExpired(end time.Time) bool { return !end.IsZero() && !end.After(time.Now()) }

// queued is the memory that the item holds while it waits for a worker, in bytes.
func (it item) queued() int64 { return min(int64(len(it.value)), importQueueBytes) }
