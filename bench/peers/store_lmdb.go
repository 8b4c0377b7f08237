//go:build lmdb

package main

/*
#cgo LDFLAGS: -llmdb

// These directives make the calls cheaper, and keep their arguments off the heap.
#cgo noescape lmdb_put
#cgo nocallback lmdb_put
#cgo noescape lmdb_get
#cgo nocallback lmdb_get
#cgo noescape lmdb_scan_open
#cgo nocallback lmdb_scan_open

#include "store_lmdb.h"
*/
import "C"

import (
	"errors"
	"runtime"
	"slices"
	"unsafe"

	"kvd/bench"
)

// lmdbMapBytes is the largest possible size of a database. It takes only address space.
const lmdbMapBytes = 1 << 40

func lmdbEngines() []*engine {
	return []*engine{withoutTransactions(&engine{
		name: "lmdb",
		acks: map[class]string{
			system: "MDB_NOSYNC: the operating system has the pages at each commit",
			synced: "two syncs per transaction; no group commit",
		},
		run: runLMDB,
	}, "a transaction that runs Go code would need several cgo calls")}
}

func runLMDB(s *session) error {
	s.showCgoCost()
	s.note("%s", C.GoString(C.mdb_version(nil, nil, nil)))
	return runStore(s, openLMDB)
}

type lmdbStore struct {
	quiet
	env        *C.MDB_env
	dbi        C.MDB_dbi
	valueBytes int
	procs      int // GOMAXPROCS before the store was opened
}

// lmdbFlags always includes MDB_NOTLS, because a goroutine may move to another thread between two
// uses of its read transaction.
func lmdbFlags(o settings) C.uint {
	flags := C.uint(C.MDB_NOTLS)
	if o.Class != synced {
		flags |= C.MDB_NOSYNC
	}

	// A writable mapping saves the system calls of a small unsynced commit, but gains nothing for a
	// bulk load or a synced commit. LMDB's documentation advises against it, and against readahead,
	// if the database is larger than memory.
	switch {
	case o.LargerThanMemory:
		flags |= C.MDB_NORDAHEAD
	case o.Class != synced && !o.Bulk:
		flags |= C.MDB_WRITEMAP
	}
	return flags
}

func openLMDB(dir string, o settings) (store, error) {
	var env *C.MDB_env
	if err := lmdbError(C.mdb_env_create(&env)); err != nil {
		return nil, err
	}

	var dbi C.MDB_dbi
	code := C.lmdb_open(env, cString(dir), lmdbFlags(o), lmdbMapBytes, &dbi)
	if err := lmdbError(code); err != nil {
		C.mdb_env_close(env)
		return nil, err
	}

	s := &lmdbStore{quiet: quiet(dir), env: env, dbi: dbi, valueBytes: o.ValueBytes}
	s.procs = addProcessors(o)
	return s, nil
}

func (s *lmdbStore) Put(key, value []byte) error {
	return lmdbError(C.lmdb_put(s.env, s.dbi, cData(key), cSize(key), cData(value), cSize(value)))
}

func (s *lmdbStore) Load(n int, pair pairSource) error { return s.load(n, pair, 0) }

func (s *lmdbStore) LoadSorted(n int, pair pairSource) error {
	if err := s.load(n, pair, C.MDB_APPEND); err != nil {
		return err
	}
	return lmdbError(C.mdb_env_sync(s.env, 1))
}

func (s *lmdbStore) load(n int, pair pairSource, flags C.uint) error {
	for batch := range concatenated(n, pair) {
		code := C.lmdb_put_batch(s.env, s.dbi, cData(batch), cSize(batch), bench.DefaultKeyBytes,
			C.size_t(s.valueBytes), flags)
		if err := lmdbError(code); err != nil {
			return err
		}
	}
	return nil
}

// Get opens a reader for one call, as do Scan and ScanReverse. Rows that time short reads use
// OpenReader instead.
func (s *lmdbStore) Get(dst, key []byte) ([]byte, bool, error) {
	r, err := s.OpenReader()
	if err != nil {
		return dst, false, err
	}
	defer r.Close()
	return r.Get(dst, key)
}

func (s *lmdbStore) Scan(start []byte, n int, fn func(key, value []byte) bool) (int, error) {
	r, err := s.OpenReader()
	if err != nil {
		return 0, err
	}
	defer r.Close()
	return r.Scan(start, n, fn)
}

func (s *lmdbStore) ScanReverse(fn func(key, value []byte) bool) (int, error) {
	r, err := s.OpenReader()
	if err != nil {
		return 0, err
	}
	defer r.Close()
	return r.ScanReverse(fn)
}

// Compact has nothing to do: the B+tree is always in its final form.
func (s *lmdbStore) Compact() error { return nil }

func (s *lmdbStore) Close() error {
	C.mdb_env_close(s.env)
	runtime.GOMAXPROCS(s.procs)
	return nil
}

// lmdbReader resets and renews one read transaction, which saves an allocation and the lock of the
// reader table in each operation. Every operation still reads a new snapshot.
type lmdbReader struct {
	*lmdbStore
	c *C.lmdb_reader
}

func (s *lmdbStore) OpenReader() (store, error) {
	c := (*C.lmdb_reader)(C.malloc(C.sizeof_lmdb_reader))
	*c = C.lmdb_reader{}
	if err := lmdbError(C.lmdb_reader_open(c, s.env, s.dbi)); err != nil {
		C.lmdb_reader_close(c)
		return nil, err
	}
	return &lmdbReader{s, c}, nil
}

func (r *lmdbReader) Get(dst, key []byte) ([]byte, bool, error) {
	unused := dst[len(dst):cap(dst)]
	code := C.lmdb_get(r.c, cData(key), cSize(key), cData(unused), cSize(unused))
	if code == C.MDB_NOTFOUND {
		return dst, false, nil
	}
	if code != 0 {
		return dst, false, lmdbError(code)
	}

	size := int(r.c.value_size)
	if size > len(unused) {
		return r.Get(slices.Grow(dst, size), key)
	}
	return dst[:len(dst)+size], true, nil
}

func (r *lmdbReader) Scan(start []byte, n int, fn func(key, value []byte) bool) (int, error) {
	if len(start) == 0 { // LMDB rejects an empty key
		return r.scan(C.MDB_FIRST, nil, n, fn)
	}
	return r.scan(C.MDB_SET_RANGE, start, n, fn)
}

func (r *lmdbReader) ScanReverse(fn func(key, value []byte) bool) (int, error) {
	return r.scan(C.MDB_LAST, nil, -1, fn)
}

// scan passes pairs to fn in place. Its snapshot stays open until the reader's next operation or
// Close, which saves a second cgo call.
func (r *lmdbReader) scan(first C.MDB_cursor_op, start []byte, n int,
	fn func(key, value []byte) bool,
) (int, error) {
	c := r.c
	count := 0
	code := C.lmdb_scan_open(c, first, cData(start), cSize(start), C.long(n))
	for {
		for i := range int(c.count) {
			count++
			if !fn(lmdbBytes(c.keys[i]), lmdbBytes(c.values[i])) {
				return count, nil
			}
		}

		if code == C.MDB_NOTFOUND || count == n {
			return count, nil
		}
		if code != 0 {
			return count, lmdbError(code)
		}
		code = C.lmdb_scan_fill(c, c.step, C.long(n-count))
	}
}

func (r *lmdbReader) Close() error {
	C.lmdb_reader_close(r.c)
	return nil
}

func lmdbBytes(v C.MDB_val) []byte { return unsafe.Slice((*byte)(v.mv_data), v.mv_size) }

func lmdbError(code C.int) error {
	if code == 0 {
		return nil
	}
	return errors.New(C.GoString(C.mdb_strerror(code)))
}
