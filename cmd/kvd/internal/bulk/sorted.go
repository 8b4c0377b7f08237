package bulk

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"time"

	"kvd/cmd/kvd/internal/formats"
	"kvd/lsm"
)

const (
	// scratchName is the subdirectory of the data directory in which tables are built.
	scratchName = "kvd-import.tmp"
	// sortedChunkBytes is the size of the pairs in one ingestion. Two chunks are in memory at most.
	sortedChunkBytes = 32 << 20
	// sortedMinBytes is the size of keys and values below which a chunk is written in batches. An
	// ingestion would be slower, and would change the format of the directory for little data.
	sortedMinBytes = 4 << 20
	// sortedPairBytes is the memory that a pair needs in a chunk, apart from its key and value.
	sortedPairBytes = 72
)

// sortedLoader imports pairs into a data directory by ingestion, as long as their keys ascend. It
// collects them in chunks, and loads one chunk while the next is being read.
//
// While the keys ascend, no key occurs twice, so the workers may write the pairs that the loader
// rejects in any order. When a key is out of order, the loader finishes its pending writes and
// rejects all further pairs. The last pair with a given key therefore still wins.
//
// An ingestion builds SSTables and adds them to the database directly. The alternative is ordinary
// write batches, which the workers of the Importer use.
type sortedLoader struct {
	im      *Importer
	store   Offline
	scratch string // empty if the destination is not a data directory
	active  bool   // pairs may be taken

	last        []byte // the previous key of the input
	chunk       *importBatch
	loading     chan error // receives the result of the chunk in progress; nil if there is none
	notIngested int        // consecutive chunks that needed batches; valid while loading is nil
}

func newSortedLoader(im *Importer) *sortedLoader {
	l := &sortedLoader{im: im, chunk: new(importBatch)}
	if store, ok := im.Store.(Offline); ok && im.Options.data != "" {
		l.store = store
		l.scratch = filepath.Join(im.Options.data, scratchName)
		// A file of pairs has its values in memory, but an import with --dir does not. --resume
		// must look up every key.
		l.active = im.file != "" && !im.Options.Resume
	}
	return l
}

// offer reports whether the loader has taken the pair. If not, the caller must write it.
func (l *sortedLoader) offer(ctx context.Context, it formats.Pair) (taken bool, err error) {
	if !l.active {
		return false, nil
	}
	if bytes.Compare(it.Key, l.last) <= 0 {
		return false, l.stop(ctx)
	}

	l.last = it.Key
	// The workers handle a pair that expires, and one that reaches a size limit.
	if !it.Expires.IsZero() || len(it.Key) >= lsm.MaxKeyBytes ||
		max(it.Size, int64(len(it.Value))) >= lsm.MaxValueBytes {
		return false, nil
	}

	c := l.chunk
	c.keys = append(c.keys, it.Key)
	c.values = append(c.values, it.Value)
	c.expiries = append(c.expiries, time.Time{})
	c.bytes += len(it.Key) + len(it.Value) + sortedPairBytes
	if c.bytes < sortedChunkBytes {
		return true, nil
	}
	if err := l.wait(); err != nil {
		l.active = false
		return true, err
	}

	// Keys of linearizable buckets cannot be ingested, so a few of them can force one chunk into
	// batches. If two chunks in a row have needed batches, the rest of the input goes to the
	// workers, which write batches faster.
	if l.notIngested > 1 {
		return true, l.stop(ctx)
	}

	// The next chunk probably has about as many pairs, and growing to that would copy them often.
	pairs := c.pairs() + c.pairs()/8
	l.chunk = &importBatch{keys: make([][]byte, 0, pairs), values: make([][]byte, 0, pairs),
		expiries: make([]time.Time, 0, pairs)}
	done := make(chan error, 1)
	l.loading = done
	go func() { done <- l.load(ctx, c) }()
	return true, nil
}

// wait returns the result of the chunk in progress.
func (l *sortedLoader) wait() error {
	if l.loading == nil {
		return nil
	}
	err := <-l.loading
	l.loading = nil
	return err
}

// stop writes all pairs that were taken, and ends the taking of pairs.
func (l *sortedLoader) stop(ctx context.Context) error {
	l.active = false
	if err := l.wait(); err != nil {
		return err
	}
	return l.load(ctx, l.chunk)
}

// finish ends the import after the input has ended with readErr, and returns the first error. It
// also removes the tables that an earlier import left when it was killed.
func (l *sortedLoader) finish(ctx context.Context, readErr error) error {
	var err error
	if l.active {
		// After a read error, each worker drops its unfinished batch, and the loader likewise drops
		// a chunk that is smaller than a batch. It writes a larger chunk, so that an interrupted
		// import loses no more progress here than it would with the workers.
		if readErr != nil && l.chunk.pairs() < importBatchPairs &&
			l.chunk.bytes < importBatchBytes {
			l.chunk.reset()
		}
		err = l.stop(ctx)
	}
	if l.scratch != "" {
		_ = os.RemoveAll(l.scratch) // the database ignores it, and the next import tries again
	}
	return cmp.Or(readErr, err)
}

// load writes, verifies and reports a chunk, even if ctx has ended.
func (l *sortedLoader) load(ctx context.Context, c *importBatch) error {
	ctx = context.WithoutCancel(ctx)
	if c.bytes-c.pairs()*sortedPairBytes < sortedMinBytes {
		l.notIngested++
	} else {
		switch err := l.store.Pairs.Ingest(ctx, l.scratch, c.keys, c.values); err {
		case nil:
			l.notIngested = 0
			c.sorted = true
			return l.im.confirm(ctx, c)
		case errors.ErrUnsupported:
			l.notIngested++
		default:
			return fmt.Errorf("write batch: %w (continue with --resume)", err)
		}
	}

	// The chunk is too small or cannot be ingested, so it is written in ordinary batches.
	var b importBatch
	for i, key := range c.keys {
		b.add(key, c.values[i], time.Time{})
		if b.pairs() >= importBatchPairs || b.bytes >= importBatchBytes {
			if err := l.im.write(ctx, &b); err != nil {
				return err
			}
		}
	}
	return l.im.write(ctx, &b)
}
