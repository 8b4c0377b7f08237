package lsm

import (
	"bytes"
	"cmp"
	"fmt"

	"kvd/lsm/internal/datadir"
	"kvd/lsm/internal/rangedel"
)

// EstimateKeys estimates the number of keys that start with prefix. It uses SSTable metadata and a
// bounded sample of each memtable, so it reads nothing from disk. It returns 0 after Close.
//
// The estimate converges as compaction merges the data. Until then, a key counts once for each
// SSTable or memtable that has a version of it, every tombstone is assumed to delete one key, and
// range deletions are ignored. An SSTable whose key range overlaps the prefix counts in full.
func (db *DB) EstimateKeys(prefix []byte) uint64 {
	if db.beginCall() != nil {
		return 0
	}
	defer db.endCall()

	s := db.acquireState()
	defer db.releaseState(s)

	n := s.mem.index.EstimateKeys(prefix)
	for _, m := range s.frozen {
		n += m.index.EstimateKeys(prefix)
	}

	for _, tables := range s.version.levels {
		for _, t := range tables {
			first := t.Smallest.User
			if bytes.Compare(first[:min(len(first), len(prefix))], prefix) <= 0 &&
				bytes.Compare(t.Largest.User, prefix) >= 0 {
				// Shadowed counts older versions within the table. A tombstone counts twice,
				// because it is not a key itself, and also deletes one.
				n += int64(t.Entries) - int64(t.Shadowed) - 2*int64(t.Tombstones)
			}
		}
	}
	return uint64(max(n, 0))
}

// Size is the storage that a database or one of its key ranges occupies, in bytes.
type Size struct {
	// Local is the size in the data directory.
	Local uint64
	// Remote is the size of the SSTables in Tier.Store, or in the backup during a restore. It
	// excludes obsolete objects that are waiting to be deleted.
	Remote uint64
}

// Size returns the storage that the whole database occupies. The local size is the combined length
// of all its files: SSTables, including those that only open iterators still need, WAL segments,
// the manifest, and the cache of remote data. Files that are shared with a checkpoint count in
// full, and files that do not belong to the database are ignored.
//
// Size makes one system call per file. Files that flushes and compactions create or delete during
// the call may or may not be counted.
func (db *DB) Size() (Size, error) {
	if err := db.beginCall(); err != nil {
		return Size{}, err
	}
	defer db.endCall()

	local, err := datadir.TotalBytes(db.opts.FS, db.dir)
	tierCache, tierErr := db.tiering.cache.FileBytes()
	restoreCache, restoreErr := db.restore.cache.FileBytes()
	if err := cmp.Or(err, tierErr, restoreErr); err != nil {
		return Size{}, fmt.Errorf("get the size of the database: %w", err)
	}

	size := Size{Local: local + uint64(tierCache+restoreCache)}
	for _, t := range db.tablesWhere(func(t *table) bool { return t.remote != nil }) {
		size.Remote += t.size().Remote
	}
	return size, nil
}

// EstimateSize estimates the storage that the keys in [lower, upper) occupy in SSTables, after
// compression. A nil or empty bound is unbounded. It returns a [*RangeError] if upper is less than
// lower.
//
// The estimate comes from the indexes of the SSTables and reads no data blocks. It may be off by
// one block for each SSTable that a bound falls into. Writes count once they are flushed; see
// [DB.Flush]. Overwritten and deleted data, including deleted ranges, counts until a compaction
// reclaims it.
func (db *DB) EstimateSize(lower, upper []byte) (Size, error) {
	upper = rangedel.NilIfEmpty(upper)
	if upper != nil && bytes.Compare(lower, upper) > 0 {
		return Size{}, &RangeError{Lower: bytes.Clone(lower), Upper: bytes.Clone(upper)}
	}
	if err := db.beginCall(); err != nil {
		return Size{}, err
	}
	defer db.endCall()

	s := db.acquireState()
	defer db.releaseState(s)

	var sum Size
	for level, tables := range s.version.tables {
		// The key ranges of level 0 overlap, and so do those of the value files.
		isSorted := level > 0 && level != ValueLevel
		if isSorted {
			tables = tables[findTable(tables, lower):]
		}

		for _, t := range tables {
			if isSorted && !rangedel.Before(t.meta.Smallest.User, upper) {
				break
			}
			part, err := t.sizeBetween(lower, upper)
			if err != nil {
				return Size{}, fmt.Errorf("estimate the size of a key range: %w", err)
			}
			sum.Local += part.Local
			sum.Remote += part.Remote
		}
	}

	return sum, nil
}

// size returns the storage that t occupies. The object of a remote SSTable is the whole original
// file, so its tail (the filter and index, of which there is a local copy) counts both locally and
// remotely.
func (t *table) size() Size {
	switch {
	case t.remote == nil:
		return Size{Local: t.meta.Bytes}
	case t.inBackup():
		return Size{Remote: t.meta.Bytes}
	}
	return Size{Local: uint64(t.remote.bytes + t.remote.stubBytes.Load()), Remote: t.meta.Bytes}
}

// sizeBetween returns the share of t.size that corresponds to the data blocks of [lower, upper). A
// nil upper is unbounded. It needs the index only if a bound falls into t.
func (t *table) sizeBetween(lower, upper []byte) (Size, error) {
	first := t.meta.Smallest.User
	last := t.meta.Largest.User
	whole := t.size()
	if bytes.Compare(last, lower) < 0 || !rangedel.Before(first, upper) {
		return Size{}, nil
	}

	if rangedel.Before(last, upper) {
		if bytes.Compare(lower, first) <= 0 {
			return whole, nil
		}
		upper = nil // includes the last block
	}

	r, err := t.openReader()
	if err != nil {
		return Size{}, err
	}
	share := float64(r.Between(lower, upper)) / float64(max(r.Properties().DataBytes, 1))
	return Size{uint64(share * float64(whole.Local)), uint64(share * float64(whole.Remote))}, nil
}
