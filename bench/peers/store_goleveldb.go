package main

import (
	"github.com/syndtr/goleveldb/leveldb"
	"github.com/syndtr/goleveldb/leveldb/filter"
	"github.com/syndtr/goleveldb/leveldb/opt"
	"github.com/syndtr/goleveldb/leveldb/util"
)

func goleveldbEngine() *engine {
	return &engine{
		name:   "goleveldb",
		module: "github.com/syndtr/goleveldb",
		acks: map[class]string{
			system: "the operating system has the record: one write(2) per put",
			synced: "Sync: fsync, shared by merged writers",
		},
		run: func(s *session) error { return runStore(s, openGoleveldb) },
	}
}

type goleveldbStore struct {
	quiet
	db *leveldb.DB
	wo *opt.WriteOptions
}

func goleveldbOptions(o settings) *opt.Options {
	if o.Defaults {
		return &opt.Options{BlockCacheCapacity: defaultCacheBytes}
	}
	return &opt.Options{
		WriteBuffer:            int(o.MemtableBytes),
		BlockCacheCapacity:     int(o.CacheBytes),
		BlockSize:              4096,
		Filter:                 filter.NewBloomFilter(10),
		Compression:            opt.SnappyCompression,
		OpenFilesCacheCapacity: 4096,
		CompactionTableSize:    8 << 20, // the default of 2 MiB creates four times as many files
		DisableSeeksCompaction: true,
	}
}

func openGoleveldb(dir string, o settings) (store, error) {
	db, err := leveldb.OpenFile(dir, goleveldbOptions(o))
	if err != nil {
		return nil, err
	}
	wo := &opt.WriteOptions{Sync: o.Class == synced}
	return &goleveldbStore{quiet: quiet(dir), db: db, wo: wo}, nil
}

func (s *goleveldbStore) Put(key, value []byte) error { return s.db.Put(key, value, s.wo) }

func (s *goleveldbStore) Get(_, key []byte) ([]byte, bool, error) {
	v, err := s.db.Get(key, nil)
	if err == leveldb.ErrNotFound {
		return nil, false, nil
	}
	return v, err == nil, err
}

func (s *goleveldbStore) Scan(start []byte, n int, fn func(key, value []byte) bool) (int, error) {
	it := s.db.NewIterator(nil, nil)
	defer it.Release()
	count := 0
	for ok := it.Seek(start); ok && count != n; ok = it.Next() {
		count++
		if !fn(it.Key(), it.Value()) {
			break
		}
	}
	return count, it.Error()
}

func (s *goleveldbStore) ScanReverse(fn func(key, value []byte) bool) (int, error) {
	it := s.db.NewIterator(nil, nil)
	defer it.Release()

	count := 0
	for ok := it.Last(); ok; ok = it.Prev() {
		count++
		if !fn(it.Key(), it.Value()) {
			break
		}
	}
	return count, it.Error()
}

// LoadSorted uses one transaction, which writes SSTables and bypasses the WAL.
func (s *goleveldbStore) LoadSorted(n int, pair pairSource) error {
	txn, err := s.db.OpenTransaction()
	if err != nil {
		return err
	}
	defer txn.Discard()

	for i := range n {
		key, value := pair(i)
		if err := txn.Put(key, value, nil); err != nil {
			return err
		}
	}
	return txn.Commit()
}

func (s *goleveldbStore) Compact() error { return s.db.CompactRange(util.Range{}) }

func (s *goleveldbStore) Close() error { return s.db.Close() }
