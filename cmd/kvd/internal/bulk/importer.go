package bulk

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"sync/atomic"
	"time"

	"github.com/cespare/xxhash/v2"
	"golang.org/x/sync/errgroup"
	"golang.org/x/sync/semaphore"

	"kvd/cmd/kvd/internal/cli"
	"kvd/cmd/kvd/internal/display"
	"kvd/cmd/kvd/internal/formats"
	"kvd/cmd/kvd/internal/jsonform"
	"kvd/lsm"
	"kvd/replication/client"
	"kvd/replication/wire"
)

const (
	importWorkers    = 8
	importReads      = 16 // concurrent reads per worker
	importBatchBytes = 512 << 10
	importBatchPairs = 256
	importPairBytes  = 16       // upper bound of a batch's overhead per pair
	importQueueBytes = 64 << 20 // limit of the values that wait for a worker
	// importWindowBytes limits the batches that are in flight in a cluster. More would not be
	// faster, but would delay other clients, whose requests wait in the same queues. Each pair
	// counts as importWeightBytes more than its size, for the cost of a write.
	importWindowBytes = 4 << 20
	importWeightBytes = 3800
)

// Importer copies pairs from a source into a store. A key always goes to the same worker, which
// writes its batches in order, so the last pair with a given key wins, as in the source. Memory is
// bounded by the workers' batches and importQueueBytes. Sorted input for a data directory bypasses
// the workers, and so does a file of pairs for a cluster; see sortedLoader and groupedLoader.
type Importer struct {
	Store    Store
	Options  ImportOptions
	Report   *Report
	Progress *cli.Progress
	// Load returns the value of a pair. For a directory, it reads the file that the pair names.
	Load func(it formats.Pair) ([]byte, error)

	file    string              // see source.file
	rules   *StoreRules         // nil until a pair has siblings; see refusal
	window  *semaphore.Weighted // see importWindowBytes
	hasSent atomic.Bool         // a batch has been sent, so the store may have changed
}

// walkFunc calls emit for each pair of the input. The importer retains the value.
type walkFunc = func(ctx context.Context, emit func(formats.Pair) error, report *Report) error

// runBatches is Run for an input without large hashes and siblings; see hashLoader and
// siblingLoader.
func (im *Importer) runBatches(ctx context.Context, walk walkFunc) error {
	im.window = semaphore.NewWeighted(importWindowBytes)
	if isCluster(im.Store) && im.Options.Dir == "" {
		return im.runGrouped(ctx, walk) // a cluster has synced every write
	}

	group, running := errgroup.WithContext(ctx)
	queues := make([]chan formats.Pair, importWorkers)
	waiting := semaphore.NewWeighted(importQueueBytes)
	for i := range queues {
		queues[i] = make(chan formats.Pair, 2*importBatchPairs)
		group.Go(func() error { return im.work(running, queues[i], waiting) })
	}

	group.Go(func() error {
		defer func() {
			for _, queue := range queues {
				close(queue)
			}
		}()

		sorted := newSortedLoader(im)
		dispatch := func(it formats.Pair) error {
			if im.Options.Dir == "" {
				it.Key = append([]byte(im.Options.Prefix), it.Key...)
			}
			if taken, err := sorted.offer(running, it); taken || err != nil {
				return err
			}
			if err := waiting.Acquire(running, queued(it)); err != nil {
				return err
			}

			select {
			case queues[xxhash.Sum64(it.Key)%importWorkers] <- it:
				return nil
			case <-running.Done():
				return running.Err()
			}
		}

		readErr := walk(running, dispatch, im.Report)
		return sorted.finish(running, readErr)
	})

	if err := group.Wait(); err != nil {
		return err
	}
	return im.syncStore(ctx)
}

// syncStore syncs the store, so that everything reported as imported survives power loss. That
// includes pairs that --resume found from an earlier import.
func (im *Importer) syncStore(ctx context.Context) error {
	if err := im.Store.Flush(ctx); err != nil {
		return fmt.Errorf("sync the imported data to disk: %w", err)
	}
	return nil
}

// work writes the pairs of one worker's queue in batches.
func (im *Importer) work(ctx context.Context, queue <-chan formats.Pair,
	waiting *semaphore.Weighted) error {
	var b importBatch
	for it := range queue {
		// Release before writing: the batch may need more pairs, which wait for this quota.
		waiting.Release(queued(it))
		value, ok := im.loadOrSkip(it)
		if !ok {
			continue
		}

		if b.pairs() > 0 && b.bytes+pairBytes(it.Key, value) > importBatchBytes {
			if err := im.write(ctx, &b); err != nil {
				return err
			}
		}

		b.add(it.Key, value, it.Expires)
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

// loadOrSkip returns the value of a pair. It returns false, and reports the pair, if it is skipped.
func (im *Importer) loadOrSkip(it formats.Pair) ([]byte, bool) {
	value, err := im.loadChecked(it)
	if err != nil {
		// An expired pair does not fail the import, and with --skip-large neither does a large
		// file.
		_, isTooLarge := errors.AsType[*lsm.ValueSizeError](err)
		isExcused := isTooLarge && it.File != "" && im.Options.skipLarge
		im.skip(it, err, !isExcused && !errors.Is(err, errExpired))
	}
	return value, err == nil
}

// loadChecked loads the value of a pair, unless it has expired or exceeds the store's limits.
func (im *Importer) loadChecked(it formats.Pair) ([]byte, error) {
	if hasExpired(it.Expires) {
		return nil, errExpired
	}
	keyMax, valueMax := limits(im.Store)
	if len(it.Key) == 0 || len(it.Key) > keyMax {
		return nil, &lsm.KeySizeError{Bytes: len(it.Key), Max: keyMax}
	}
	if it.Size > int64(valueMax) { // no need to read the file
		return nil, &lsm.ValueSizeError{Bytes: int(min(it.Size, math.MaxInt)), Max: valueMax}
	}
	value, err := im.Load(it)
	if err == nil && len(value) > valueMax { // the file has grown
		err = &lsm.ValueSizeError{Bytes: len(value), Max: valueMax}
	}
	return value, err
}

var errExpired = errors.New("the value has already expired")

// skip reports a pair that was not written. failure says whether that makes the import fail.
func (im *Importer) skip(it formats.Pair, err error, failure bool) {
	name := it.File
	reason := err.Error()
	if it.Line > 0 {
		name = formats.Position(im.file, it.Line, it.Column)
		reason = display.Abbreviate(it.Key) + ": " + reason
	} else if name == "" && im.file != "" { // an RDB file has no lines
		name = im.file
		reason = display.Abbreviate(it.Key) + ": " + reason
	} else if name == "" { // a backup has no file
		name = display.Abbreviate(it.Key)
	}
	im.Report.skip(name, reason, failure)
}

// write applies the batch, verifies it if requested, and resets it.
func (im *Importer) write(ctx context.Context, b *importBatch) error {
	defer b.reset()
	if im.Options.Resume {
		if err := im.dropExisting(ctx, b); err != nil {
			return err
		}
	}
	if b.pairs() == 0 {
		return nil
	}
	im.hasSent.Store(true)
	if err := im.apply(ctx, b); err != nil {
		return fmt.Errorf("write batch: %w (continue with --resume)", err)
	}
	return im.confirm(ctx, b)
}

// confirm verifies a written batch if requested, and reports its pairs.
func (im *Importer) confirm(ctx context.Context, b *importBatch) error {
	if im.Options.Verify {
		unconfirmed, err := im.unconfirmed(ctx, b)
		if err == nil {
			err = im.readBack(ctx, unconfirmed)
		}
		if e, ok := errors.AsType[*wire.RemoteError](err); ok && errors.Is(e, wire.ErrDenied) {
			return fmt.Errorf("verify batch: %w (without read access, use --verify=false)", e)
		}
		if err != nil {
			return err
		}
	}

	counted := 0
	for i := range b.keys {
		counted += im.count(b, i, im.Report.Wrote)
	}
	if im.Options.Verify {
		im.Report.Verify(counted)
	}
	return nil
}

// count reports pair i of b and the pairs that it has replaced, and returns their number.
func (im *Importer) count(b *importBatch, i int, report func(key, value []byte)) int {
	key := b.keys[i]
	replaced := b.replaced[string(key)]
	for _, value := range replaced {
		report(key, value)
		im.Progress.Add(len(value))
	}
	report(key, b.values[i])
	im.Progress.Add(len(b.values[i]))
	return 1 + len(replaced)
}

// apply writes the pairs without an expiry as one batch if the store supports that, and the rest
// with PutPairs.
func (im *Importer) apply(ctx context.Context, b *importBatch) error {
	takesBatches := !isCluster(im.Store)
	d := lsm.Durability(im.Options.Durability)
	var pairs []client.Pair
	if !takesBatches {
		weight := int64(min(b.bytes+b.pairs()*importWeightBytes, importWindowBytes))
		if err := im.window.Acquire(ctx, weight); err != nil {
			return err
		}
		defer im.window.Release(weight)
		pairs = make([]client.Pair, 0, b.pairs())
	}

	b.batch.Reset()
	for i, key := range b.keys {
		if takesBatches && b.expiries[i].IsZero() {
			b.batch.Put(key, b.values[i])
		} else {
			pairs = append(pairs,
				client.Pair{Key: key, Value: b.values[i], Expires: b.expiries[i]})
		}
	}

	if b.batch.Len() > 0 {
		if err := im.Store.Apply(ctx, &b.batch, d); err != nil {
			return err
		}
	}
	return PutUnexpired(ctx, im.Store, pairs, d)
}

// dropExisting removes from the batch the pairs that the store already has. Each key occurs once in
// a batch, so only its last value is compared. Pairs with an expiry are always written, and so are
// those whose stored value has an expiry or siblings.
func (im *Importer) dropExisting(ctx context.Context, b *importBatch) error {
	there, err := getAll(ctx, im.Store, b.keys)
	if err != nil {
		return err
	}

	// A read of a cluster also returns a value that too few replicas have, unlike their digests.
	var isOnQuorum []bool
	if isCluster(im.Store) {
		if isOnQuorum, err = im.compare(ctx, b); err != nil {
			return err
		}
	}

	kept := 0
	for i, key := range b.keys {
		isEqual := b.expiries[i].IsZero() &&
			hasExactly(there[i], []jsonform.Sibling{{Value: b.values[i]}})
		if isEqual && (isOnQuorum == nil || isOnQuorum[i]) {
			im.count(b, i, im.Report.found)
			continue
		}
		b.keys[kept] = key
		b.values[kept] = b.values[i]
		b.expiries[kept] = b.expiries[i]
		kept++
	}

	clear(b.values[kept:])
	b.keys = b.keys[:kept]
	b.values = b.values[:kept]
	b.expiries = b.expiries[:kept]
	return nil
}

// compare reports for each pair of b whether a cluster has its value.
func (im *Importer) compare(ctx context.Context, b *importBatch) (equal []bool, err error) {
	equal = make([]bool, b.pairs())
	pairs := make([]client.Pair, b.pairs())
	for i, key := range b.keys {
		pairs[i] = client.Pair{Key: key, Value: b.values[i]}
		equal[i] = true
	}

	differing, err := im.Store.(Remote).CompareAll(ctx, pairs)
	for _, i := range differing {
		equal[i] = false
	}
	return equal, err
}

// unconfirmed returns the pairs of b that need a lookup to be verified. It first tries what is much
// cheaper: a comparison of digests in a cluster, and a scan for a sorted batch.
func (im *Importer) unconfirmed(ctx context.Context, b *importBatch) (*importBatch, error) {
	if b.sorted {
		return im.unscanned(ctx, b), nil
	}
	if !isCluster(im.Store) {
		return b, nil
	}

	equal, err := im.compare(ctx, b)
	if err != nil {
		return nil, fmt.Errorf("verify batch: %w (continue with --resume)", err)
	}

	rest := new(importBatch)
	for i, key := range b.keys {
		if !equal[i] {
			rest.addNew(key, b.values[i], b.expiries[i])
		}
	}
	return rest, nil
}

// unscanned returns the pairs of a sorted batch that a scan does not confirm. The scan is limited,
// because the store may have any number of other keys in the range.
func (im *Importer) unscanned(ctx context.Context, b *importBatch) *importBatch {
	n := 0
	upper := append(bytes.Clone(b.keys[b.pairs()-1]), 0)
	see := func(key []byte, v client.Values) error {
		if n < b.pairs() && bytes.Equal(key, b.keys[n]) &&
			len(v.All) == 1 && bytes.Equal(v.All[0], b.values[n]) {
			n++
		}
		return nil
	}
	_ = im.Store.ScanValues(ctx, b.keys[0], upper, 2*b.pairs(), see) // the lookups report errors
	return &importBatch{keys: b.keys[n:], values: b.values[n:], expiries: b.expiries[n:]}
}

// readBack compares what the store has with the batch.
func (im *Importer) readBack(ctx context.Context, b *importBatch) error {
	return im.readAll(ctx, b, func(i int, there []byte, err error) error {
		// A pair that has expired since it was written may be missing.
		if hasExpired(b.expiries[i]) {
			return nil
		}
		if err != nil {
			return fmt.Errorf("verify %s: %w (continue with --resume)",
				display.Printable(b.keys[i]), err)
		}
		if !bytes.Equal(there, b.values[i]) {
			return fmt.Errorf("verify %s: the stored value differs from the imported value; "+
				"another client may be writing this key", display.Printable(b.keys[i]))
		}
		return nil
	})
}

// readAll reads every key of the batch from the store and passes the result to see. It reads
// concurrently, because the round trip dominates the cost of a read.
func (im *Importer) readAll(ctx context.Context, b *importBatch,
	see func(i int, there []byte, err error) error) error {
	group, ctx := errgroup.WithContext(ctx)
	for first := range min(importReads, b.pairs()) {
		group.Go(func() error {
			var there []byte
			for i := first; i < b.pairs(); i += importReads {
				var err error
				there, err = im.Store.Get(ctx, b.keys[i], there[:0])
				if err = see(i, there, err); err != nil {
					return err
				}
			}
			return nil
		})
	}

	return group.Wait()
}

// importBatch holds the pairs of a batch. Each key occurs once.
type importBatch struct {
	batch    lsm.Batch
	keys     [][]byte
	values   [][]byte
	expiries []time.Time    // expiry times
	indexOf  map[string]int // key -> index
	bytes    int            // sum of pairBytes over all added pairs
	sorted   bool           // there are keys, and they ascend

	replaced map[string][][]byte // by key; see latestPair
}

// pairBytes bounds the share of one pair in the encoded batch.
func pairBytes(key, value []byte) int { return len(key) + len(value) + importPairBytes }

func (b *importBatch) pairs() int { return len(b.keys) }

func (b *importBatch) add(key, value []byte, end time.Time) {
	if b.indexOf == nil {
		b.indexOf = map[string]int{}
	}
	if i, ok := b.indexOf[string(key)]; ok {
		b.bytes += pairBytes(key, value)
		b.values[i] = value
		b.expiries[i] = end
		return
	}
	b.indexOf[string(key)] = len(b.keys)
	b.addNew(key, value, end)
}

// addNew adds a pair whose key is not in the batch.
func (b *importBatch) addNew(key, value []byte, end time.Time) {
	if b.keys == nil {
		b.keys = make([][]byte, 0, importBatchPairs)
		b.values = make([][]byte, 0, importBatchPairs)
		b.expiries = make([]time.Time, 0, importBatchPairs)
	}
	b.bytes += pairBytes(key, value)
	b.keys = append(b.keys, key)
	b.values = append(b.values, value)
	b.expiries = append(b.expiries, end)
}

// setReplaced records the values that the pair of key has replaced.
func (b *importBatch) setReplaced(key []byte, values [][]byte) {
	if len(values) == 0 {
		return
	}
	if b.replaced == nil {
		b.replaced = map[string][][]byte{}
	}
	b.replaced[string(key)] = values
}

func (b *importBatch) reset() {
	clear(b.replaced)
	clear(b.values) // release the memory
	b.keys = b.keys[:0]
	b.values = b.values[:0]
	b.expiries = b.expiries[:0]
	b.bytes = 0
	clear(b.indexOf)
}

// PutUnexpired writes pairs to s, skipping those that have expired, including any that expire while
// the request is in flight.
func PutUnexpired(ctx context.Context, s Store, pairs []client.Pair, d lsm.Durability) error {
	isOver := func(pair client.Pair) bool { return hasExpired(pair.Expires) }
	for {
		pairs = slices.DeleteFunc(pairs, isOver)
		if len(pairs) == 0 {
			return nil
		}
		err := s.PutPairs(ctx, pairs, d)
		// The store rejects an expiry time in the past as a bad request. If a pair has expired
		// meanwhile, the others are sent again.
		if !errors.Is(err, wire.ErrBadRequest) || !slices.ContainsFunc(pairs, isOver) {
			return err
		}
	}
}

// hasExpired reports whether the expiry time end has passed. The zero time never does.
func hasExpired(end time.Time) bool { return !end.IsZero() && !end.After(time.Now()) }

// queued returns the bytes that a pair holds while it waits for a worker.
func queued(it formats.Pair) int64 { return min(int64(len(it.Value)), importQueueBytes) }
