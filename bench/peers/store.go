package main

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	"kvd/bench"
)

// class is a durability class, which defines the failures that an acknowledged write survives.
// Throughput is comparable only within one class, so each engine describes how it implements each
// class, and the report prints those descriptions.
type class uint8

const (
	// buffered: the write is in a buffer of the process; kill -9 may lose the most recent writes.
	buffered class = iota
	// system: the operating system has the write; it survives kill -9, not power loss.
	system
	// synced: the log is on the device; it survives power loss.
	synced
)

func (c class) String() string { return [...]string{"buffered", "system", "synced"}[c] }

// settings are the options that every engine receives.
type settings struct {
	Class            class
	CacheBytes       int64
	MemtableBytes    int64
	Writers          int    // concurrent writers, for engines that batch by count
	Transactions     bool   // detect conflicts, for engines that can switch that off
	ValueBytes       int    // size of every value
	SeparateValues   bool   // separate large values; in peers, those of at least minBlobBytes
	PagedIndexes     bool   // filters and indexes are read in pieces, and count toward CacheBytes
	Bulk             bool   // the only write is LoadSorted
	LargerThanMemory bool   // the database does not fit in the page cache
	Defaults         bool   // the engine's default options replace all sizes and tuning
	RocksDBOptions   string // overrides the tuning of RocksDB
}

// defaultCacheBytes is the size of kvd's default block cache. With settings.Defaults, an engine
// whose own default is smaller gets this size, so that kvd gains nothing from using more memory.
const defaultCacheBytes = 64 << 20

// minBlobBytes is CockroachDB's default threshold for value separation.
const minBlobBytes = 256

// store is an open database of one engine. All engines implement Target.Settle by the same rule
// (see settle.go). Compact and Close are never called concurrently with other methods.
type store interface {
	bench.Target
	// ScanReverse calls fn for every pair in descending key order until it returns false, and
	// returns the number of calls.
	ScanReverse(fn func(key, value []byte) bool) (int, error)
	// LoadSorted writes n pairs with ascending keys to an empty store, through the engine's fastest
	// documented path. When it returns, the pairs survive power loss.
	LoadSorted(n int, pair pairSource) error
	// Compact merges everything that was written into the engine's most compact form.
	Compact() error
}

// pairSource returns the i-th pair of a load. The slices are valid until the next call.
type pairSource = func(i int) (key, value []byte)

// opener opens the store in dir, creating it if dir is empty.
type opener func(dir string, o settings) (store, error)

// bulkLoader is implemented by engines whose individual writes are slow. When a load reaches its
// time limit, Load writes the remaining pairs in large transactions.
type bulkLoader interface {
	Load(n int, pair pairSource) error
}

// readerOpener is implemented by engines that read fastest if each goroutine reuses its own state.
type readerOpener interface {
	// OpenReader returns a handle of the store for one goroutine. Its Close closes only the handle.
	OpenReader() (store, error)
}

// engine is one column of the table.
type engine struct {
	name   string
	module string // import path whose version is reported
	// acks describes each durability class that the engine supports.
	acks map[class]string
	// skip maps the rows that do not apply to this engine to the reason.
	skip map[string]string
	run  func(*session) error

	hasMultiGet     bool // the store is a multiGetter
	hasRaftLog      bool // the store is a raftLog
	separatesValues bool
}

// withValueSeparation returns a second configuration of e, which keeps large values in blob files.
func withValueSeparation(e *engine) *engine {
	blob := *e
	blob.name += "-blob"
	blob.separatesValues = true

	blob.skip = map[string]string{}
	maps.Copy(blob.skip, e.skip)
	for _, name := range rowNames(bulkLines()) {
		blob.skip[name] = "ingestion does not separate values"
	}
	return &blob
}

// loadClass returns the engine's weakest durability class, in which it runs the unsynced rows.
func (e *engine) loadClass() class {
	if _, ok := e.acks[buffered]; ok {
		return buffered
	}
	return system
}

// row reports whether a row applies to the engine.
func (e *engine) row(name string) bool {
	if name == rowLargeMultiGet {
		return e.hasMultiGet
	}
	if strings.HasPrefix(name, rowRaftLog) {
		return e.hasRaftLog
	}
	_, out := e.skip[name]
	return !out
}

// engines returns all engines in column order, with kvd first.
func engines() []*engine {
	pebble := withoutTransactions(pebbleEngine(), "no transactions")
	return slices.Concat([]*engine{
		kvdEngine(),
		withValueSeparation(kvdEngine()),
		pebble,
		withValueSeparation(pebble),
		badgerEngine(),
		withoutTransactions(goleveldbEngine(), "each of its transactions writes an SSTable"),
		bboltEngine(),
	}, lmdbEngines(), rocksdbEngines())
}

func engineNamed(name string) (*engine, error) {
	for _, e := range engines() {
		if e.name == name {
			return e, nil
		}
	}
	if name == "lmdb" {
		return nil, errors.New("the engine lmdb needs a build with -tags lmdb")
	}
	if strings.HasPrefix(name, "rocksdb") && rocksdbEngines() == nil {
		return nil, fmt.Errorf("the engine %s needs a build with -tags rocksdb", name)
	}
	return nil, fmt.Errorf("peers: no engine named %q", name)
}
