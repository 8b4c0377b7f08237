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

// table is one open SSTable. Versions share it and count themselves; when the last one goes, the
// cleaner closes the file and removes it.
type table struct {
	meta   *sstable.Meta
	name   string
	file   vfs.File
	reader *sstable.Reader // nil if cold
	remote *remoteTable    // nil if the data is on this disk
	refs   atomic.Int32    // versions that list it
	mark   scrubMark

	db            *DB
	sawCorruption atomic.Bool // by a read, since Open

	usage *remote.Usage
}

// readTier is what a Get may wait for.
type readTier uint8

const (
	readCached       readTier = iota // it fails with sstable.ErrNotCached
	readLocal                        // with errRemote where an object store would have to be asked
	readLocalFirst                   // likewise, and then that is asked
	readRemote                       // it is not inside the readers of the cache
	readStubOrRemote                 // likewise, but a stub will do in place of a request
)

// get is sstable.Reader.Get with the file's name in the error, or TryGet.
func (t *table) get(dst, user []byte, hash uint64, at sstable.Seq, wait readTier) (
	value []byte, kind sstable.Kind, seq sstable.Seq, ok bool, err error,
) {
	switch {
	case wait == readCached && t.remote == nil:
		value, kind, seq, ok, err = t.reader.TryGet(dst, user, hash, at)
	case wait == readCached:
		return dst, 0, 0, false, sstable.ErrNotCached
	case wait < readRemote && t.remote == nil:
		value, kind, seq, ok, err = t.reader.Get(dst, user, hash, at)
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
	if err != nil && err != sstable.ErrNotCached {
		err = datadir.WithFile(err, t.name)
		t.reportError(err)
	}
	return value, kind, seq, ok, err
}

func (t *table) covers(user []byte) bool {
	return bytes.Compare(t.meta.Smallest.User, user) <= 0 &&
		bytes.Compare(user, t.meta.Largest.User) <= 0
}

// version is an immutable list of the tables of one moment: what the picker sees (levels) and what
// readers use (tables), index by index the same.
type version struct {
	levels compaction.Levels
	tables [compaction.NumLevels][]*table
	states atomic.Int32 // read states that hold it
}

// with returns the version after e, sharing the levels that e leaves alone. tables has every table
// that v or e lists, by number. The new version holds a reference to each of its tables.
func (v *version) with(e *manifest.Edit, tables map[uint64]*table) (*version, error) {
	var change compaction.Change
	for _, r := range e.Removed {
		t := tables[r.Num]
		if t == nil {
			return nil, fmt.Errorf("%w: removes unknown SSTable %d", manifest.ErrMalformed, r.Num)
		}
		change.Removed[r.Level] = append(change.Removed[r.Level], t.meta)
	}
	for _, a := range e.Added {
		if tables[a.Meta.Num] == nil {
			return nil, fmt.Errorf("%w: SSTable %d is not open", manifest.ErrMalformed, a.Meta.Num)
		}
		change.Added[a.Level] = append(change.Added[a.Level], a.Meta)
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
	for level, metas := range levels {
		if len(change.Removed[level])+len(change.Added[level]) > 0 {
			next.tables[level] = make([]*table, len(metas))
			for i, m := range metas {
				next.tables[level][i] = tables[m.Num]
			}
		}
		for _, t := range next.tables[level] {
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

// get finds the newest version of user that is not newer than at. Runs are asked newest first, so
// the first answer is the answer.
func (v *version) get(dst, user []byte, hash uint64, at sstable.Seq, wait readTier) (
	value []byte, kind sstable.Kind, seq sstable.Seq, ok bool, err error,
) {
	for _, t := range v.tables[0] {
		if !t.covers(user) {
			continue
		}
		if value, kind, seq, ok, err = t.get(dst, user, hash, at, wait); ok || err != nil {
			return value, kind, seq, ok, err
		}
	}
	for level := 1; level < compaction.NumLevels; level++ {
		tables := v.tables[level]
		if i := find(tables, user); i < len(tables) && tables[i].covers(user) {
			value, kind, seq, ok, err = tables[i].get(dst, user, hash, at, wait)
			if ok || err != nil {
				return value, kind, seq, ok, err
			}
		}
	}
	return dst, 0, 0, false, nil
}

// newestCandidate returns the newest table, of those in levels from one on, that may have versions
// of user. That there is none is certain.
func (v *version) newestCandidate(user []byte, from int) *table {
	hash := sstable.Hash(user)
	for level := from; level < compaction.NumLevels; level++ {
		tables := v.tables[level]
		if level > 0 {
			tables = tables[find(tables, user):]
			tables = tables[:min(len(tables), 1)]
		}
		for _, t := range tables {
			if t.covers(user) && t.mayContain(hash) {
				return t
			}
		}
	}
	return nil
}

// missing returns those of added that the version does not list on any level.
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

// unref gives up a version that never became current.
func (v *version) unref() {
	for _, tables := range v.tables {
		for _, t := range tables {
			t.refs.Add(-1)
		}
	}
}

// all returns the edit that lists every table.
func (v *version) all() []LevelTable {
	var added []LevelTable
	for level, metas := range v.levels {
		for _, m := range metas {
			added = append(added, LevelTable{Level: level, Meta: m})
		}
	}
	return added
}
