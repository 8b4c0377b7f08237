package main

import (
	"errors"

	"github.com/dgraph-io/badger/v4"
	"github.com/dgraph-io/badger/v4/options"
	"github.com/dgraph-io/badger/v4/pb"
	"github.com/dgraph-io/ristretto/v2/z"
)

func badgerEngine() *engine {
	return &engine{
		name:   "badger",
		module: "github.com/dgraph-io/badger/v4",
		acks: map[class]string{
			system: "SyncWrites off: copied into the mmap'ed log",
			synced: "SyncWrites on: msync per transaction",
		},
		run: func(s *session) error { return runStore(s, openBadger) },
	}
}

type badgerStore struct {
	quiet
	db   *badger.DB
	opts badger.Options
}

// openBadger keeps values in the LSM tree, as they are far below the value log threshold. It
// detects conflicts only in the transaction rows, because a plain put does not need that, and runs
// two compactors, the minimum that Badger allows.
func openBadger(dir string, o settings) (store, error) {
	opts := badger.DefaultOptions(dir).
		WithLogger(nil).
		WithMetricsEnabled(false).
		WithSyncWrites(o.Class == synced).
		WithDetectConflicts(o.Transactions).
		WithValueThreshold(min(1<<20, o.MemtableBytes/10)). // Badger refuses more
		WithMemTableSize(o.MemtableBytes).
		WithBlockCacheSize(o.CacheBytes).
		WithIndexCacheSize(0). // zero keeps every index and filter in memory
		WithCompression(options.Snappy).
		WithBloomFalsePositive(0.01).
		WithBlockSize(4096).
		WithNumCompactors(2).
		WithNumVersionsToKeep(1)

	if o.Defaults {
		opts = badger.DefaultOptions(dir).WithLogger(nil)
	}

	db, err := badger.Open(opts)
	if err != nil {
		return nil, err
	}
	return &badgerStore{quiet: quiet(dir), db: db, opts: opts}, nil
}

func (s *badgerStore) Put(key, value []byte) error {
	return s.db.Update(func(txn *badger.Txn) error { return txn.Set(key, value) })
}

func (s *badgerStore) Get(dst, key []byte) ([]byte, bool, error) {
	err := s.db.View(func(txn *badger.Txn) error {
		item, err := txn.Get(key)
		if err != nil {
			return err
		}
		return item.Value(func(v []byte) error {
			dst = append(dst, v...)
			return nil
		})
	})
	if err == badger.ErrKeyNotFound {
		return dst, false, nil
	}
	return dst, err == nil, err
}

func (s *badgerStore) Load(n int, pair pairSource) error {
	wb := s.db.NewWriteBatch()
	defer wb.Cancel()
	for i := range n {
		k, v := pair(i)
		kv := append(append(make([]byte, 0, len(k)+len(v)), k...), v...)
		if err := wb.Set(kv[:len(k):len(k)], kv[len(k):]); err != nil {
			return err
		}
	}
	return wb.Flush()
}

// LoadSorted uses a StreamWriter, which writes SSTables directly to the last level.
func (s *badgerStore) LoadSorted(n int, pair pairSource) (err error) {
	w := s.db.NewStreamWriter()
	defer w.Cancel()
	if err := w.Prepare(); err != nil {
		return err
	}

	const batchBytes = 1 << 20
	batch := z.NewBuffer(2*batchBytes, "peers")
	defer func() { err = errors.Join(err, batch.Release()) }()
	entry := &pb.KV{Version: 1}
	for i := 0; i < n; {
		for batch.Reset(); i < n && batch.LenNoPadding() < batchBytes; i++ {
			entry.Key, entry.Value = pair(i)
			badger.KVToBuffer(entry, batch)
		}
		if err := w.Write(batch); err != nil {
			return err
		}
	}
	return w.Flush()
}

func (s *badgerStore) Scan(start []byte, n int, fn func(key, value []byte) bool) (int, error) {
	return s.scan(forward, start, n, fn)
}

func (s *badgerStore) ScanReverse(fn func(key, value []byte) bool) (int, error) {
	return s.scan(reverse, nil, -1, fn)
}

// scan does not prefetch values, because they are stored with their keys in the LSM tree. An empty
// start is the first key in the given direction.
func (s *badgerStore) scan(dir direction, start []byte, n int, fn func(key, value []byte) bool,
) (int, error) {
	count := 0
	err := s.db.View(func(txn *badger.Txn) error {
		o := badger.DefaultIteratorOptions
		o.PrefetchValues = false
		o.Reverse = dir == reverse
		it := txn.NewIterator(o)
		defer it.Close()

		more := true
		for it.Seek(start); more && it.Valid() && count != n; it.Next() {
			item := it.Item()
			err := item.Value(func(v []byte) error {
				more = fn(item.Key(), v)
				return nil
			})
			if err != nil {
				return err
			}
			count++
		}
		return nil
	})

	return count, err
}

// Compact reopens the database, which is the only way to flush the memtable, and flattens the
// levels.
func (s *badgerStore) Compact() error {
	if err := s.db.Close(); err != nil {
		return err
	}
	db, err := badger.Open(s.opts)
	if err != nil {
		return err
	}
	s.db = db
	return db.Flatten(2)
}

func (s *badgerStore) Close() error { return s.db.Close() }
