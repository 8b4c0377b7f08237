package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"log"
	"path/filepath"
	"slices"
	"time"

	"github.com/cockroachdb/pebble/v2"
	"github.com/cockroachdb/pebble/v2/bloom"
	"github.com/cockroachdb/pebble/v2/objstorage/objstorageprovider"
	"github.com/cockroachdb/pebble/v2/sstable"
	"github.com/cockroachdb/pebble/v2/vfs"

	"kvd/bench"
)

func pebbleEngine() *engine {
	return &engine{
		name:   "pebble",
		module: "github.com/cockroachdb/pebble/v2",
		acks: map[class]string{
			buffered: "NoSync: in the log's 32 KiB block, written behind",
			synced:   "Sync: fdatasync, shared by overlapping writers",
		},
		hasRaftLog: true,
		run:        func(s *session) error { return runStore(s, openPebble) },
	}
}

type pebbleStore struct {
	quiet
	db   *pebble.DB
	wo   *pebble.WriteOptions
	opts *pebble.Options
}

// pebbleOptions uses CockroachDB's tuning (level-0 thresholds, four memtables, large index blocks),
// with the same block size, cache, memtable and filters as the other engines. Pebble charges the
// active memtable and one recycled memtable to the cache, so the cache is enlarged by both.
func pebbleOptions(o settings) *pebble.Options {
	if o.Defaults {
		const memtableBytes = 4 << 20 // Pebble's default
		return &pebble.Options{CacheSize: defaultCacheBytes + 2*memtableBytes, Logger: silent{}}
	}

	opts := &pebble.Options{
		CacheSize:                   o.CacheBytes + 2*o.MemtableBytes,
		FormatMajorVersion:          pebble.FormatNewest,
		MemTableSize:                uint64(o.MemtableBytes),
		MemTableStopWritesThreshold: 4,
		L0CompactionThreshold:       2,
		L0StopWritesThreshold:       1000,
		LBaseMaxBytes:               64 << 20,
		MaxOpenFiles:                4096,
		CompactionConcurrencyRange:  func() (int, int) { return 1, 2 },
		Logger:                      silent{},
	}
	opts.Levels[0] = pebble.LevelOptions{
		BlockSize:      4096,
		IndexBlockSize: 256 << 10,
		FilterPolicy:   bloom.FilterPolicy(10), // lower levels inherit it
	}
	opts.Experimental.ValueSeparationPolicy = func() pebble.ValueSeparationPolicy {
		return pebble.ValueSeparationPolicy{
			Enabled:               o.SeparateValues,
			MinimumSize:           minBlobBytes,
			MaxBlobReferenceDepth: 10,
			RewriteMinimumAge:     5 * time.Minute,
			TargetGarbageRatio:    0.2,
		}
	}
	return opts
}

func openPebble(dir string, o settings) (store, error) {
	opts := pebbleOptions(o)
	opts.EnsureDefaults() // LoadSorted needs the options of the last level
	db, err := pebble.Open(dir, opts)
	if err != nil {
		return nil, err
	}
	wo := pebble.NoSync
	if o.Class == synced {
		wo = pebble.Sync
	}
	return &pebbleStore{quiet: quiet(dir), db: db, wo: wo, opts: opts}, nil
}

func (s *pebbleStore) Put(key, value []byte) error { return s.db.Set(key, value, s.wo) }

func (s *pebbleStore) Get(dst, key []byte) ([]byte, bool, error) {
	v, closer, err := s.db.Get(key)
	if err == pebble.ErrNotFound {
		return dst, false, nil
	}
	if err != nil {
		return dst, false, err
	}
	dst = append(dst, v...)
	return dst, true, closer.Close()
}

// getFiltered is like Get, but also checks the filters of the last level, which Get skips. An
// application that expects misses would read this way.
func (s *pebbleStore) getFiltered(dst, key []byte) ([]byte, bool, error) {
	it, err := s.db.NewIter(&pebble.IterOptions{UseL6Filters: true})
	if err != nil {
		return dst, false, err
	}
	found := it.SeekPrefixGE(key) && bytes.Equal(it.Key(), key)
	if found {
		dst = append(dst, it.Value()...)
	}
	return dst, found, it.Close()
}

func (s *pebbleStore) Scan(start []byte, n int, fn func(key, value []byte) bool) (int, error) {
	it, err := s.db.NewIter(nil)
	if err != nil {
		return 0, err
	}
	count := 0
	for ok := it.SeekGE(start); ok && count != n; ok = it.Next() {
		count++
		if !fn(it.Key(), it.Value()) {
			break
		}
	}
	return count, it.Close()
}

func (s *pebbleStore) ScanReverse(fn func(key, value []byte) bool) (int, error) {
	it, err := s.db.NewIter(nil)
	if err != nil {
		return 0, err
	}

	count := 0
	for ok := it.Last(); ok; ok = it.Prev() {
		count++
		if !fn(it.Key(), it.Value()) {
			break
		}
	}
	return count, it.Close()
}

// LoadSorted builds SSTables and ingests them, which links the files and removes the originals.
func (s *pebbleStore) LoadSorted(n int, pair pairSource) error {
	var paths []string
	for i := 0; i < n; {
		path := filepath.Join(string(s.quiet), fmt.Sprintf("external-%d", len(paths)))
		w, err := s.createTable(path)
		if err != nil {
			return err
		}
		paths = append(paths, path)

		// An estimate of the size has a cost, so it is not made for every pair.
		isFull := func() bool { return i%64 == 0 && w.Raw().EstimatedSize() >= ingestedTableBytes }
		for ; i < n && err == nil && !isFull(); i++ {
			err = w.Set(pair(i))
		}
		if err := errors.Join(err, w.Close()); err != nil {
			return err
		}
	}

	return s.db.Ingest(context.Background(), paths)
}

// createTable starts an SSTable with the options that a compaction into the last level would use.
func (s *pebbleStore) createTable(path string) (*sstable.Writer, error) {
	file, err := vfs.Default.Create(path, vfs.WriteCategoryUnspecified)
	if err != nil {
		return nil, err
	}

	file = vfs.NewSyncingFile(file, vfs.SyncingFileOptions{BytesPerSync: s.opts.BytesPerSync})
	o := s.opts.MakeWriterOptions(len(s.opts.Levels)-1, s.db.TableFormat())
	return sstable.NewWriter(objstorageprovider.NewFileWritable(file), o), nil
}

func (s *pebbleStore) Append(entries []byte) error {
	b := s.db.NewBatch()
	defer b.Close()
	for e := range slices.Chunk(entries, raftEntryBytes) {
		if err := b.Set(e[:bench.DefaultKeyBytes], e[bench.DefaultKeyBytes:], nil); err != nil {
			return err
		}
	}
	return b.Commit(s.wo)
}

func (s *pebbleStore) DeleteRange(lower, upper []byte) error {
	return s.db.DeleteRange(lower, upper, s.wo)
}

func (s *pebbleStore) Compact() error {
	end := bytes.Repeat([]byte{0xff}, 32)
	return s.db.Compact(context.Background(), []byte{0}, end, false)
}

func (s *pebbleStore) Close() error { return s.db.Close() }

// silent is a logger that discards everything except fatal errors.
type silent struct{}

func (silent) Infof(string, ...any)      {}
func (silent) Errorf(string, ...any)     {}
func (silent) Fatalf(f string, a ...any) { log.Fatalf(f, a...) }
