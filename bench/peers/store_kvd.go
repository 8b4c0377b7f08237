package main

import (
	"context"
	"errors"
	"slices"

	"kvd/bench"
	"kvd/lsm"
)

func kvdEngine() *engine {
	return &engine{
		name: "kvd",
		acks: map[class]string{
			buffered: "NoSync: in the log buffer, written behind within 5 ms",
			system:   "Async: the operating system has the record",
			synced:   "Sync: fdatasync, shared by overlapping writers",
		},
		hasMultiGet: true,
		hasRaftLog:  true,
		run:         func(s *session) error { return runStore(s, openKVD) },
	}
}

type kvdStore struct {
	quiet
	db         *lsm.DB
	durability lsm.Durability
	batch      lsm.Batch // reused by Append
}

func kvdOptions(o settings) lsm.Options {
	if o.Defaults {
		return lsm.Options{}
	}

	var indexBytes int64
	if o.PagedIndexes {
		indexBytes = o.CacheBytes / 8
	}
	return lsm.Options{
		MemtableBytes:    o.MemtableBytes,
		CacheBytes:       o.CacheBytes - indexBytes,
		IndexBytes:       indexBytes,
		BlockBytes:       4096,
		FilterBitsPerKey: 10,
		SeparateValues:   o.SeparateValues,
	}
}

func openKVD(dir string, o settings) (store, error) {
	db, err := lsm.Open(dir, kvdOptions(o))
	if err != nil {
		return nil, err
	}
	d := map[class]lsm.Durability{
		buffered: lsm.NoSync, system: lsm.Async, synced: lsm.Sync,
	}[o.Class]
	return &kvdStore{quiet: quiet(dir), db: db, durability: d}, nil
}

func (s *kvdStore) Put(key, value []byte) error { return s.db.Put(key, value, s.durability) }

func (s *kvdStore) Get(dst, key []byte) ([]byte, bool, error) {
	v, err := s.db.GetTo(dst, key)
	if err == lsm.ErrNotFound {
		return v, false, nil
	}
	return v, err == nil, err
}

func (s *kvdStore) Scan(start []byte, n int, fn func(key, value []byte) bool) (int, error) {
	it := s.db.NewIter(lsm.IterOptions{})
	count := 0
	for ok := it.SeekGE(start); ok && count != n; ok = it.Next() {
		count++
		if !fn(it.Key(), it.Value()) {
			break
		}
	}
	return count, errors.Join(it.Err(), it.Close())
}

func (s *kvdStore) ScanReverse(fn func(key, value []byte) bool) (int, error) {
	it := s.db.NewIter(lsm.IterOptions{})
	count := 0
	for ok := it.Last(); ok; ok = it.Prev() {
		count++
		if !fn(it.Key(), it.Value()) {
			break
		}
	}
	return count, errors.Join(it.Err(), it.Close())
}

// LoadSorted skips the verification of the tables, as is documented for those that the same process
// has just built. Pebble and RocksDB do not verify them either.
func (s *kvdStore) LoadSorted(n int, pair pairSource) error {
	build := func(w lsm.IngestWriter) error {
		for i := range n {
			if err := w.Put(pair(i)); err != nil {
				return err
			}
		}
		return nil
	}
	o := lsm.IngestOptions{Build: build, SkipChecksums: true}
	return s.db.Ingest(context.Background(), nil, o)
}

func (s *kvdStore) MultiGet(keys [][]byte) ([][]byte, error) { return s.db.MultiGet(keys) }

func (s *kvdStore) Append(entries []byte) error {
	s.batch.Reset()
	for e := range slices.Chunk(entries, raftEntryBytes) {
		s.batch.Put(e[:bench.DefaultKeyBytes], e[bench.DefaultKeyBytes:])
	}
	return s.db.Apply(&s.batch, s.durability)
}

func (s *kvdStore) DeleteRange(lower, upper []byte) error {
	return s.db.DeleteRange(lower, upper, s.durability)
}

func (s *kvdStore) Compact() error { return s.db.Compact(context.Background(), nil, nil) }

func (s *kvdStore) Close() error { return s.db.Close() }
