//go:build rocksdb

package main

/*
#cgo LDFLAGS: -lrocksdb

// Without these directives, every call would allocate its output parameters on the heap.
#cgo noescape rocksdb_put
#cgo nocallback rocksdb_put
#cgo noescape rocksdb_get_into_buffer
#cgo nocallback rocksdb_get_into_buffer

#include <malloc.h>
#include "store_rocksdb.h"
*/
import "C"

import (
	"errors"
	"fmt"
	"path/filepath"
	"regexp"
	"runtime"
	"slices"
	"unsafe"

	"kvd/bench"
)

func rocksdbEngines() []*engine {
	e := withoutTransactions(&engine{
		name: "rocksdb",
		acks: map[class]string{
			buffered: "manual_wal_flush: in the log's buffer until it is full",
			system:   "the operating system has the record: one write(2) per group",
			synced:   "fdatasync per group of writers",
		},
		hasMultiGet: true,
		hasRaftLog:  true,
		run:         runRocksDB,
	}, "the driver does not use TransactionDB")
	return []*engine{e, withValueSeparation(e)}
}

// runRocksDB first reports what may put RocksDB at a disadvantage: its build, and the cost of cgo.
func runRocksDB(s *session) error {
	s.showCgoCost()
	err := s.fresh(openRocksDB, s.base, "build", func(_ store, dir string) error {
		build := regexp.MustCompile(
			`(RocksDB version|Fast CRC32 supported|Options.compression): .*`)
		for _, line := range build.FindAllString(contents(filepath.Join(dir, "LOG")), -1) {
			s.note("%s", line)
		}
		return nil
	})
	if err != nil {
		return err
	}
	return runStore(s, openRocksDB)
}

type rocksdbStore struct {
	quiet
	db         *C.rocksdb_t
	options    *C.rocksdb_options_t // also those of the SSTables that LoadSorted builds
	family     *C.rocksdb_column_family_handle_t
	read       *C.rocksdb_readoptions_t
	write      *C.rocksdb_writeoptions_t
	batch      *C.rocksdb_writebatch_t // reused by Append
	values     []byte                  // reused by MultiGet
	valueBytes int
	procs      int // GOMAXPROCS before the store was opened
}

// usesBlobFiles reports whether the values are large enough to be separated.
func usesBlobFiles(o settings) bool { return o.SeparateValues && o.ValueBytes >= minBlobBytes }

// partitionedOptions select partitioned indexes and filters in the block cache. They also omit the
// filters of the last level and delta-encode the index, so that as much as possible is cached.
const partitionedOptions = "optimize_filters_for_hits=true;block_based_table_factory={" +
	"index_type=kTwoLevelIndexSearch;partition_filters=true;metadata_block_size=4096;" +
	"cache_index_and_filter_blocks=true;cache_index_and_filter_blocks_with_high_priority=true;" +
	"pin_top_level_index_and_filter=true;pin_l0_filter_and_index_blocks_in_cache=true;" +
	"index_block_restart_interval=16};"

// rocksdbOptions returns an options string. Files and levels are sized as in RocksDB's
// tools/run_blob_bench.sh. Three background jobs are one flush and two compactions.
func rocksdbOptions(o settings) string {
	if o.Defaults {
		return "create_if_missing=true;" + o.RocksDBOptions
	}

	text := "create_if_missing=true;compression=kSnappyCompression;max_open_files=-1;" +
		"max_background_jobs=3;max_subcompactions=2;bytes_per_sync=1M;max_write_buffer_number=4;" +
		"memtable_whole_key_filtering=true;memtable_prefix_bloom_size_ratio=0.02;"
	switch o.Class {
	case buffered:
		text += "manual_wal_flush=true;"
	case synced: // an unsynced WAL is better deleted, because it may then never reach the disk
		text += "recycle_log_file_num=1;"
	}
	if o.PagedIndexes {
		text += partitionedOptions
	}
	tableBytes := o.MemtableBytes
	if usesBlobFiles(o) {
		// Compactions collect the garbage in blob files, so the levels must be sized for the keys.
		const keyAndReferenceBytes = 32
		tableBytes = o.MemtableBytes / int64(o.ValueBytes) * keyAndReferenceBytes
		text += "enable_blob_files=true;blob_compression_type=kSnappyCompression;" +
			"enable_blob_garbage_collection=true;blob_compaction_readahead_size=256K;" +
			fmt.Sprintf("blob_file_size=%d;", o.MemtableBytes)
	}
	text += fmt.Sprintf("write_buffer_size=%d;", o.MemtableBytes)
	text += fmt.Sprintf("target_file_size_base=%d;", tableBytes)
	text += fmt.Sprintf("max_bytes_for_level_base=%d;", 8*tableBytes)
	return text + o.RocksDBOptions
}

// setCacheAndFilter prefers HyperClockCache, which is documented only for blocks. Blobs therefore
// share an LRU cache with the blocks.
func setCacheAndFilter(options *C.rocksdb_options_t, o settings) {
	if o.Defaults {
		o.CacheBytes = defaultCacheBytes
	}

	var cache *C.rocksdb_cache_t
	if usesBlobFiles(o) {
		cache = C.rocksdb_cache_create_lru(C.size_t(o.CacheBytes))
		C.rocksdb_options_set_blob_cache(options, cache)
	} else {
		cache = C.rocksdb_cache_create_hyper_clock(C.size_t(o.CacheBytes), 0)
	}
	defer C.rocksdb_cache_destroy(cache) // the options hold their own reference
	table := C.rocksdb_block_based_options_create()
	defer C.rocksdb_block_based_options_destroy(table)
	C.rocksdb_block_based_options_set_block_cache(table, cache)
	if !o.Defaults {
		C.rocksdb_block_based_options_set_block_size(table, 4096)
		filter := C.rocksdb_filterpolicy_create_bloom_full(10)
		C.rocksdb_block_based_options_set_filter_policy(table, filter) // takes ownership
	}
	C.rocksdb_options_set_block_based_table_factory(options, table)
}

func openRocksDB(dir string, o settings) (store, error) {
	base := C.rocksdb_options_create()
	defer C.rocksdb_options_destroy(base)

	setCacheAndFilter(base, o)
	options := C.rocksdb_options_create()
	var failure *C.char
	C.rocksdb_get_options_from_string(base, cString(rocksdbOptions(o)), options, &failure)
	if failure != nil {
		C.rocksdb_options_destroy(options)
		return nil, takeError(failure)
	}

	db := C.rocksdb_open(options, cString(dir), &failure)
	if failure != nil {
		C.rocksdb_options_destroy(options)
		return nil, takeError(failure)
	}

	s := &rocksdbStore{
		quiet:      quiet(dir),
		db:         db,
		options:    options,
		family:     C.rocksdb_get_default_column_family_handle(db),
		read:       C.rocksdb_readoptions_create(),
		write:      C.rocksdb_writeoptions_create(),
		batch:      C.rocksdb_writebatch_create(),
		valueBytes: o.ValueBytes,
		procs:      addProcessors(o),
	}

	if o.Class == synced {
		C.rocksdb_writeoptions_set_sync(s.write, 1)
	}
	return s, nil
}

func (s *rocksdbStore) Put(key, value []byte) error {
	var failure *C.char
	C.rocksdb_put(s.db, s.write, cData(key), cSize(key), cData(value), cSize(value), &failure)
	return takeError(failure)
}

func (s *rocksdbStore) Get(dst, key []byte) ([]byte, bool, error) {
	var failure *C.char
	var size C.size_t
	var found C.uchar
	unused := dst[len(dst):cap(dst)]
	copied := C.rocksdb_get_into_buffer(s.db, s.read, cData(key), cSize(key),
		cData(unused), cSize(unused), &size, &found, &failure)
	if found == 0 {
		return dst, false, takeError(failure)
	}
	if copied == 0 {
		return s.Get(slices.Grow(dst, int(size)), key)
	}
	return dst[:len(dst)+int(size)], true, nil
}

func (s *rocksdbStore) MultiGet(keys [][]byte) ([][]byte, error) {
	if size := len(keys) * s.valueBytes; len(s.values) != size {
		s.values = make([]byte, size)
	}
	joined := slices.Concat(keys...)
	failure := C.multi_get(s.db, s.read, s.family, C.size_t(len(keys)), cData(joined),
		bench.DefaultKeyBytes, cData(s.values), C.size_t(s.valueBytes))
	return slices.Collect(slices.Chunk(s.values, s.valueBytes)), takeError(failure)
}

func (s *rocksdbStore) Scan(start []byte, n int, fn func(key, value []byte) bool) (int, error) {
	return consumeScan(C.scan_open(s.db, s.read, cData(start), cSize(start), C.long(n)), n, fn)
}

func (s *rocksdbStore) ScanReverse(fn func(key, value []byte) bool) (int, error) {
	return consumeScan(C.scan_open_reverse(s.db, s.read), -1, fn)
}

// consumeScan passes up to n pairs to fn, and closes the scan.
func consumeScan(scan *C.scan, n int, fn func(key, value []byte) bool) (int, error) {
	count := 0
	for more := n != 0; more && scan.count > 0; {
		for i := 0; more && i < int(scan.count); i++ {
			count++
			more = fn(goBytes(scan.keys[i]), goBytes(scan.values[i])) && count != n
		}
		if more {
			C.scan_next(scan, C.long(n-count))
		}
	}
	return count, takeError(C.scan_close(scan))
}

// LoadSorted builds SSTables with SstFileWriter, and moves them into the database.
func (s *rocksdbStore) LoadSorted(n int, pair pairSource) error {
	env := C.rocksdb_envoptions_create()
	defer C.rocksdb_envoptions_destroy(env)
	writer := C.rocksdb_sstfilewriter_create(env, s.options)
	defer C.rocksdb_sstfilewriter_destroy(writer)

	var paths []*C.char
	defer func() {
		for _, path := range paths {
			C.free(unsafe.Pointer(path))
		}
	}()

	var failure *C.char
	isOpen := false
	for batch := range concatenated(n, pair) {
		if !isOpen {
			name := fmt.Sprintf("external-%d", len(paths))
			paths = append(paths, C.CString(filepath.Join(string(s.quiet), name)))
			C.rocksdb_sstfilewriter_open(writer, paths[len(paths)-1], &failure)
		}
		if failure == nil {
			isOpen = bool(C.table_append(writer, cData(batch), cSize(batch), bench.DefaultKeyBytes,
				C.size_t(s.valueBytes), ingestedTableBytes, &failure))
		}
		if failure != nil {
			return takeError(failure)
		}
	}
	if isOpen {
		C.rocksdb_sstfilewriter_finish(writer, &failure)
	}
	if failure != nil {
		return takeError(failure)
	}

	return s.ingest(paths)
}

func (s *rocksdbStore) ingest(paths []*C.char) error {
	o := C.rocksdb_ingestexternalfileoptions_create()
	defer C.rocksdb_ingestexternalfileoptions_destroy(o)
	C.rocksdb_ingestexternalfileoptions_set_move_files(o, 1)

	var failure *C.char
	C.rocksdb_ingest_external_file(s.db, unsafe.SliceData(paths), C.size_t(len(paths)), o, &failure)
	return takeError(failure)
}

func (s *rocksdbStore) Append(entries []byte) error {
	return takeError(C.put_batch(s.db, s.write, s.batch, cData(entries), cSize(entries),
		bench.DefaultKeyBytes, raftValueBytes))
}

func (s *rocksdbStore) DeleteRange(lower, upper []byte) error {
	var failure *C.char
	C.rocksdb_delete_range_cf(s.db, s.write, s.family, cData(lower), cSize(lower),
		cData(upper), cSize(upper), &failure)
	return takeError(failure)
}

func (s *rocksdbStore) Compact() error {
	C.rocksdb_compact_range(s.db, nil, 0, nil, 0) // returns no status
	return nil
}

func (s *rocksdbStore) Close() error {
	var failure *C.char
	C.rocksdb_flush_wal(s.db, 0, &failure)
	C.rocksdb_column_family_handle_destroy(s.family)
	C.rocksdb_close(s.db)
	C.rocksdb_options_destroy(s.options)
	C.rocksdb_readoptions_destroy(s.read)
	C.rocksdb_writeoptions_destroy(s.write)
	C.rocksdb_writebatch_destroy(s.batch)
	C.malloc_trim(0) // freed memory would otherwise count toward the next row's memory limit
	runtime.GOMAXPROCS(s.procs)
	return takeError(failure)
}

func goBytes(s C.rocksdb_slice_t) []byte {
	return unsafe.Slice((*byte)(unsafe.Pointer(s.data)), s.size)
}

// takeError converts and frees an error message of RocksDB, which is nil after a success.
func takeError(message *C.char) error {
	if message == nil {
		return nil
	}
	defer C.free(unsafe.Pointer(message))
	return errors.New(C.GoString(message))
}
