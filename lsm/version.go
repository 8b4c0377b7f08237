package lsm

import (
	"bytes"
	"fmt"
	"slices"
	"sync/atomic"

	"kvd/compaction"
	"kvd/lsm/internal/datadir"
	"kvd/lsm/internal/manifest"
	"kvd/lsm/internal/remote"
	"kvd/lsm/vfs"
	"kvd/sstable"
)

// table is an open SSTable, shared by the versions that list it. When the last of them is freed,
// the cleaner closes and deletes the file.
type table struct {
	meta   *sstable.Meta
	name   string
	file   vfs.File
	reader *sstable.Reader // nil for a remote SSTable
	remote *remoteTable    // nil for a local SSTable
	refs   atomic.Int32    // versions that list it
	mark   scrubMark

	db            *DB
	sawCorruption atomic.Bool // a read has found corruption since Open

	usage  *remote.Usage
	sample valueSample // only for a value file
}

// readTier limits the storage that a lookup may read. Lookups up to readLocalFirst run inside an
// RCU section, which must not wait for an object store.
type readTier uint8

const (
	readCached       readTier = iota // memory only; otherwise sstable.ErrNotCached
	readStart                        // like readLocal, but only starts disk reads; see MultiGet
	prefetchStart                    // like readStart, ahead of a lookup; see Prefetch
	prefetchWait                     // like readLocal, ahead of a lookup
	readBackground                   // like readLocal, but does not count as a request
	readLocal                        // memory and the local disk; otherwise errRemote
	readLocalFirst                   // like readLocal, but DB.get then retries with readRemote
	readRemote                       // also the object store; outside an RCU section
	readStubOrRemote                 // like readRemote, but a stub may replace a request
)

// get finds the newest version of user that is not newer than at, within the limits of wait. It
// adds the file name to corruption errors and reports them.
func (t *table) get(dst, user []byte, hash uint64, at sstable.Seq, wait readTier, limit int) (
	value []byte, kind sstable.Kind, seq sstable.Seq, ok bool, err error,
) {
	switch {
	case wait == readCached && t.remote == nil:
		value, kind, seq, ok, err = t.reader.GetAtMost(dst, user, hash, at, limit, false)
	case wait == readCached:
		return dst, 0, 0, false, sstable.ErrNotCached
	case wait == readStart && t.remote == nil:
		value, kind, seq, ok, err = t.reader.StartGet(dst, user, hash, at)
	case wait <= prefetchWait && t.remote == nil:
		mayBlock := wait == prefetchWait
		value, kind, seq, ok, err = t.reader.Prefetch(dst, user, hash, at, limit, mayBlock)
	case wait == readBackground && t.remote == nil:
		value, kind, seq, ok, err = t.reader.BackgroundGet(dst, user, hash, at)
	case wait < readRemote && t.remote == nil:
		value, kind, seq, ok, err = t.reader.GetAtMost(dst, user, hash, at, limit, true)
	case wait < readRemote:
		return dst, 0, 0, false, errRemote
	case t.remote == nil:
		cell := t.db.readers.Enter()
		value, kind, seq, ok, err = t.reader.Get(dst, user, hash, at)
		cell.Exit()
	default:
		var found lookup
		found, err = t.getRemote(dst, user, hash, at, wait)
		value, kind, seq, ok = found.value, found.kind, found.seq, found.ok
	}
	if _, isLimit := err.(*LimitError); err != nil && err != sstable.ErrNotCached && !isLimit {
		err = datadir.WithFile(err, t.name)
		t.reportError(err)
	}
	return value, kind, seq, ok, err
}

func (t *table) covers(user []byte) bool {
	return bytes.Compare(t.meta.Smallest.User, user) <= 0 &&
		bytes.Compare(user, t.meta.Largest.User) <= 0
}

// version is an immutable set of SSTables. levels is the view of the compaction picker, and tables
// is that of readers. The same indexes refer to the same SSTable in both. tables also has the
// value files, as ValueLevel.
type version struct {
	levels compaction.Levels
	tables [ValueLevel + 1][]*table
	states atomic.Int32 // read states that hold it
}

// with returns the version that results from applying e to v. Levels that e does not change are
// shared. tables must contain every SSTable that v or e lists, by number. The new version holds a
// reference to each of its SSTables.
func (v *version) with(e *manifest.Edit, tables map[uint64]*table) (*version, error) {
	var change compaction.Change
	for _, r := range e.Removed {
		t := tables[r.Num]
		if t == nil {
			return nil, fmt.Errorf("%w: removes unknown SSTable %d", manifest.ErrMalformed, r.Num)
		}
		if r.Level != ValueLevel {
			change.Removed[r.Level] = append(change.Removed[r.Level], t.meta)
		}
	}
	for _, a := range e.Added {
		if tables[a.Meta.Num] == nil {
			return nil, fmt.Errorf("%w: SSTable %d is not open", manifest.ErrMalformed, a.Meta.Num)
		}
		if a.Level != ValueLevel {
			change.Added[a.Level] = append(change.Added[a.Level], a.Meta)
		}
	}
	for level := 1; level < compaction.NumLevels; level++ {
		sortByKey(change.Removed[level])
		sortByKey(change.Added[level])
	}
	levels, err := v.levels.Apply(&change)
	if err != nil {
		return nil, err
	}
	next := &version{levels: levels, tables: v.tables}
	next.tables[ValueLevel], err = applyToValueFiles(v.tables[ValueLevel], e, tables)
	if err != nil {
		return nil, err
	}
	for level, metas := range levels {
		if len(change.Removed[level])+len(change.Added[level]) > 0 {
			next.tables[level] = make([]*table, len(metas))
			for i, m := range metas {
				next.tables[level][i] = tables[m.Num]
			}
		}
	}
	for _, level := range next.tables {
		for _, t := range level {
			t.refs.Add(1)
		}
	}
	return next, nil
}

func sortByKey(metas []*sstable.Meta) {
	slices.SortFunc(metas, func(a, b *sstable.Meta) int {
		return sstable.Compare(a.Smallest, b.Smallest)
	})
}

// find returns the index of the first table of a sorted level whose keys end at or after user.
func find(tables []*table, user []byte) int {
	lo, hi := 0, len(tables)
	for lo < hi {
		mid := int(uint(lo+hi) / 2)
		if bytes.Compare(tables[mid].meta.Largest.User, user) < 0 {
			lo = mid + 1
		} else {
			hi = mid
		}
	}
	return lo
}

// get finds the newest version of user that is not newer than at. It searches from the newest
// SSTable to the oldest, so the first match is the result. It skips the SSTables that a range
// tombstone at over hides.
func (v *version) get(dst, user []byte, hash uint64, at, over sstable.Seq, wait readTier,
	limit int) (value []byte, kind sstable.Kind, seq sstable.Seq, ok bool, err error) {
	for _, t := range v.tables[0] {
		if !t.covers(user) || t.hiddenBy(over, at) {
			continue
		}
		if value, kind, seq, ok, err = t.get(dst, user, hash, at, wait, limit); ok || err != nil {
			return value, kind, seq, ok, err
		}
	}
	for level := 1; level < compaction.NumLevels; level++ {
		tables := v.tables[level]
		if i := find(tables, user); i < len(tables) && tables[i].covers(user) &&
			!tables[i].hiddenBy(over, at) {
			value, kind, seq, ok, err = tables[i].get(dst, user, hash, at, wait, limit)
			if ok || err != nil {
				return value, kind, seq, ok, err
			}
		}
	}
	return dst, 0, 0, false, nil
}

// newestCandidate returns the newest SSTable, in level from or deeper, whose bounds and bloom
// filter admit user. A nil result proves that those levels do not contain user.
func (v *version) newestCandidate(user []byte, from int) *table {
	return v.newestWhere(user, from, (*table).mayContain)
}

// checkFilter is like mayContain, but also reads a page of the filter of a local SSTable.
func (t *table) checkFilter(hash uint64) bool {
	if t.remote != nil {
		return t.mayContain(hash)
	}
	matches, err := t.reader.CheckFilter(hash)
	return matches || err != nil // a lookup or the scrubber reports the error
}

// newestWhere is newestCandidate with the given test of the filter.
func (v *version) newestWhere(user []byte, from int, admits func(*table, uint64) bool) *table {
	hash := sstable.Hash(user)
	for level := from; level < compaction.NumLevels; level++ {
		tables := v.tables[level]
		if level > 0 {
			tables = tables[find(tables, user):]
			tables = tables[:min(len(tables), 1)]
		}
		for _, t := range tables {
			if t.covers(user) && admits(t, hash) {
				return t
			}
		}
	}
	return nil
}

// missing returns the elements of added that v does not list in any level.
func (v *version) missing(added []LevelTable) []LevelTable {
	return slices.DeleteFunc(slices.Clone(added), func(a LevelTable) bool {
		for _, tables := range v.tables {
			if slices.ContainsFunc(tables, func(t *table) bool {
				return t.meta.Num == a.Meta.Num && t.meta.Object == a.Meta.Object
			}) {
				return true
			}
		}
		return false
	})
}

// addTablesTo adds the SSTables of v to opened. An entry that exists already is kept: it is the
// local or remote form that replaces the SSTable of v.
func (v *version) addTablesTo(opened map[uint64]*table) {
	for _, level := range v.tables {
		for _, t := range level {
			if opened[t.meta.Num] == nil {
				opened[t.meta.Num] = t
			}
		}
	}
}

// unref releases the references of a version that never became current.
func (v *version) unref() {
	for _, tables := range v.tables {
		for _, t := range tables {
			t.refs.Add(-1)
		}
	}
}

// all returns every SSTable of v with its level.
func (v *version) all() []LevelTable {
	var added []LevelTable
	for level, metas := range v.levels {
		for _, m := range metas {
			added = append(added, LevelTable{Level: level, Meta: m})
		}
	}
	for _, t := range v.tables[ValueLevel] {
		added = append(added, LevelTable{Level: ValueLevel, Meta: t.meta})
	}
	return added
}
