package lsm

import (
	"bytes"
	"cmp"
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
// the cleaner (see readState) closes and deletes the file. For remote SSTables and their tail
// files, see remote_table.go.
//
// A table may also be a value file: an SSTable that holds large values, which are separated from
// the tree and replaced there by references; see value_files.go.
type table struct {
	meta   *sstable.Meta
	name   string                         // path of its file, or of its tail file if it is remote
	file   vfs.File                       // nil for a remote SSTable
	reader atomic.Pointer[sstable.Reader] // nil for a remote SSTable; see DB.replaceReaders
	remote *remoteTable                   // nil for a local SSTable
	since  uint64                         // generation of the first version that lists it
	mark   scrubMark                      // when it was last scrubbed

	db            *DB
	sawCorruption atomic.Bool // a read has found corruption since Open
	hasMovedOut   atomic.Bool // a remote SSTable has replaced this local one

	samples atomic.Int64 // of recent reads; see indexBalancer

	usage  *remote.Usage // its reads, by which tiering decides whether it is cold
	sample valueSample   // estimates the garbage in a value file; see value_garbage.go
}

// readTier limits the storage that a lookup may read, and so how long it may wait. table.get relies
// on the order of the values. Lookups up to readLocalFirst run inside an RCU read section of
// DB.readers, which keeps what they read from being freed (see package rcu). Such a section must
// not wait for an object store.
//
// A stub is a local summary of a remote value, which suffices for some callers; see Hooks.GetStub.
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
	readStubOrRemote                 // like readRemote, but returns a stub if that saves a request
)

// get finds the newest version of a user key. It adds the file name to corruption errors and
// reports them. The parameters are:
//
//   - user, hash: the user key, and its sstable.Hash for the bloom filter
//   - at: the highest sequence number that is visible
//   - wait: the storage that the lookup may read
//   - limit: the size of the largest value to return
func (t *table) get(dst, user []byte, hash uint64, at sstable.Seq, wait readTier, limit int) (
	value []byte, kind sstable.Kind, seq sstable.Seq, ok bool, err error,
) {
	t.noteRead()
	r := t.reader.Load()
	// The cases with t.remote == nil read a local SSTable. A remote one is read only in the default
	// case, which requires readRemote or readStubOrRemote.
	switch {
	case wait == readCached && t.remote == nil:
		// The last argument of GetAtMost says whether it may read the file.
		value, kind, seq, ok, err = r.GetAtMost(dst, user, hash, at, limit, false)
	case wait == readCached:
		return dst, 0, 0, false, sstable.ErrNotCached
	case wait == readStart && t.remote == nil:
		value, kind, seq, ok, err = r.StartGet(dst, user, hash, at)
	case wait <= prefetchWait && t.remote == nil:
		mayBlock := wait == prefetchWait
		value, kind, seq, ok, err = r.Prefetch(dst, user, hash, at, limit, mayBlock)
	case wait == readBackground && t.remote == nil:
		value, kind, seq, ok, err = r.BackgroundGet(dst, user, hash, at)
	case wait < readRemote && t.remote == nil:
		value, kind, seq, ok, err = r.GetAtMost(dst, user, hash, at, limit, true)
	case wait < readRemote:
		return dst, 0, 0, false, errRemote
	case t.remote == nil:
		cell := t.db.readers.Enter()
		value, kind, seq, ok, err = r.Get(dst, user, hash, at)
		cell.Exit()
	default:
		var found lookup
		found, err = t.getRemote(dst, user, hash, at, wait)
		value = found.value
		kind = found.kind
		seq = found.seq
		ok = found.ok
	}

	if err != nil && err != sstable.ErrNotCached {
		err = t.lookupError(err, at)
	}
	return value, kind, seq, ok, err
}

// pendingGet is returned in place of an error by a lookup that has only started to read a block of
// t; see readStart. at is the sequence number of the lookup.
type pendingGet struct {
	*sstable.PendingGet
	t  *table
	at sstable.Seq
}

// lookupError converts an error of the reader of t. It adds the file name to a failure, and reports
// it. A *LimitError and a pending read are not failures.
func (t *table) lookupError(err error, at sstable.Seq) error {
	switch err := err.(type) {
	case *LimitError:
		return err
	case *sstable.PendingGet:
		return &pendingGet{err, t, at}
	}
	err = datadir.WithFile(err, t.name)
	t.reportError(err)
	return err
}

// covers reports whether user is within the key range of t.
func (t *table) covers(user []byte) bool {
	return bytes.Compare(t.meta.Smallest.User, user) <= 0 &&
		bytes.Compare(user, t.meta.Largest.User) <= 0
}

// version is an immutable set of SSTables, as in RocksDB: each manifest edit creates the next one.
// It is not to be confused with a version of a key.
//
// levels is the view of the compaction picker, and tables is that of readers. The same indexes
// refer to the same SSTable in both. tables also has the value files, as ValueLevel.
type version struct {
	levels compaction.Levels
	tables [ValueLevel + 1][]*table
	totals [ValueLevel + 1]levelTotals
	states atomic.Int32 // read states that hold it

	// The versions that are in use form a list, in the order of their generations. An SSTable is
	// listed by consecutive versions, so it needs no reference count, which every edit would have
	// to update. The same holds for the reader of an SSTable, which is replaced when its filter and
	// index move into or out of memory; see index_memory.go. DB.mu guards the fields after
	// generation.
	generation   uint64
	older, newer *version
	obsolete     []*table        // listed by this version, but by no newer one
	retired      []retiredReader // likewise, readers that no newer version uses

	// byNum is nil except in the current version, which passes it on to its successor. A writer
	// holds both DB.installing and DB.mu, and a reader either.
	byNum map[uint64]*table
}

// levelTotals holds sums over the SSTables of a level, which each edit adjusts.
type levelTotals struct {
	bytes, entries int64
	localBytes     int64
	valueBytes     int64 // of the separated values to which the SSTables refer
	scrubBytes     int64
	withGarbage    int64  // SSTables that may contain or shadow garbage
	largest        *table // of the local SSTables; nil if there is none
}

// add counts t if sign is 1, and reverses that if sign is -1, except for largest.
func (l *levelTotals) add(t *table, sign int64) {
	l.bytes += sign * int64(t.meta.Bytes)
	l.entries += sign * int64(t.meta.Entries)
	l.valueBytes += sign * int64(t.meta.ReferencedBytes)
	l.scrubBytes += sign * t.scrubBytes()
	if m := t.meta; m.Tombstones+m.Shadowed+m.Reclaimable > 0 || m.Expiry.First != 0 {
		l.withGarbage += sign
	}
	if t.meta.IsRemote() {
		return
	}
	l.localBytes += sign * int64(t.meta.Bytes)
	if l.largest == nil || t.meta.Bytes > l.largest.meta.Bytes {
		l.largest = t
	}
}

// sizes is levels.Sizes in constant time.
func (v *version) sizes() (s compaction.Sizes) {
	for level := range s {
		s[level] = uint64(v.totals[level].bytes)
	}
	return s
}

// with returns the version that results from applying e to v, which is current. Levels that e does
// not change are shared. opened contains the SSTables of e that v does not list. One of them may be
// the local or remote form that replaces an SSTable with the same number.
func (v *version) with(e *manifest.Edit, opened map[uint64]*table) (*version, error) {
	tableOf := func(num uint64) *table { return cmp.Or(opened[num], v.byNum[num]) }
	next := &version{tables: v.tables, totals: v.totals, generation: v.generation + 1}

	// Adjust the totals, and group the changes by level.
	var lostLargest [ValueLevel + 1]bool
	var change compaction.Change
	for _, r := range e.Removed {
		t := v.byNum[r.Num]
		if t == nil {
			return nil, fmt.Errorf("%w: removes unknown SSTable %d", manifest.ErrMalformed, r.Num)
		}
		next.totals[r.Level].add(t, -1)
		lostLargest[r.Level] = lostLargest[r.Level] || t == v.totals[r.Level].largest
		if r.Level != ValueLevel {
			change.Removed[r.Level] = append(change.Removed[r.Level], t.meta)
		}
	}

	for _, a := range e.Added {
		t := tableOf(a.Meta.Num)
		if t == nil {
			return nil, fmt.Errorf("%w: SSTable %d is not open", manifest.ErrMalformed, a.Meta.Num)
		}
		next.totals[a.Level].add(t, 1)
		if a.Level != ValueLevel {
			change.Added[a.Level] = append(change.Added[a.Level], a.Meta)
		}
	}

	for level := 1; level < compaction.NumLevels; level++ {
		sortByKey(change.Removed[level])
		sortByKey(change.Added[level])
	}

	var err error
	next.levels, err = v.levels.Apply(&change)
	if err != nil {
		return nil, err
	}

	next.tables[ValueLevel], err = applyToValueFiles(v.tables[ValueLevel], e, tableOf)
	if err != nil {
		return nil, err
	}

	// Make tables match levels. Only the changed part of a level needs lookups by number.
	for level, metas := range next.levels {
		if changed := slices.Concat(change.Removed[level], change.Added[level]); len(changed) > 0 {
			head, tail := v.unchangedEnds(level, changed)
			var middle []*table
			for _, m := range metas[len(head) : len(metas)-len(tail)] {
				middle = append(middle, tableOf(m.Num))
			}
			next.tables[level] = slices.Concat(head, middle, tail)
		}
	}

	// Recompute the totals of a level that has lost its largest SSTable. The more SSTables a level
	// has, the rarer this is.
	for level, tables := range next.tables {
		if lostLargest[level] {
			next.totals[level] = levelTotals{}
			for _, t := range tables {
				next.totals[level].add(t, 1)
			}
		}
	}
	return next, nil
}

// unchangedEnds returns a prefix and a suffix of a level that stay in place when the given SSTables
// are added or removed.
func (v *version) unchangedEnds(level int, changed []*sstable.Meta) (head, tail []*table) {
	if level == 0 {
		return nil, nil
	}
	tables := v.tables[level]
	from, to := len(tables), 0
	for _, m := range changed {
		i := findTable(tables, m.Smallest.User)
		from, to = min(from, i), max(to, i+1)
	}
	return tables[:from], tables[min(to, len(tables)):]
}

// succeedLocked links v, the result of base.with(e, opened), to base, just before v becomes
// current. The caller holds DB.installing and DB.mu.
func (v *version) succeedLocked(base *version, e *manifest.Edit, opened map[uint64]*table) {
	v.older = base
	base.newer = v
	v.byNum = base.byNum
	base.byNum = nil

	// An SSTable that only changes its level is both removed and added, and stays open.
	isMoved := make(map[uint64]bool)
	for _, a := range e.Added {
		isMoved[a.Meta.Num] = opened[a.Meta.Num] == nil
	}
	for _, r := range e.Removed {
		if !isMoved[r.Num] {
			base.obsolete = append(base.obsolete, v.byNum[r.Num])
			delete(v.byNum, r.Num)
		}
	}

	for num, t := range opened {
		t.since = v.generation
		v.byNum[num] = t
	}
}

// unlinkLocked removes v, which is no longer in use, from the list of versions. It returns the
// SSTables and the readers that no other version uses. Those that the next older version also uses
// become the responsibility of that version.
func (v *version) unlinkLocked() (unlisted []*table, unused []retiredReader) {
	for _, r := range v.retired {
		if v.older != nil && v.older.generation >= r.since {
			v.older.retired = append(v.older.retired, r)
		} else {
			unused = append(unused, r)
		}
	}

	for _, t := range v.obsolete {
		if v.older != nil && v.older.generation >= t.since {
			v.older.obsolete = append(v.older.obsolete, t)
		} else {
			unlisted = append(unlisted, t)
		}
	}

	if v.older != nil {
		v.older.newer = v.newer
	}

	v.newer.older = v.older
	v.older = nil
	v.newer = nil
	v.obsolete = nil
	v.retired = nil
	return unlisted, unused
}

func sortByKey(metas []*sstable.Meta) {
	slices.SortFunc(metas, func(a, b *sstable.Meta) int {
		return sstable.Compare(a.Smallest, b.Smallest)
	})
}

// findTable returns the index of the first table of a sorted level whose keys end at or after user.
func findTable(tables []*table, user []byte) int {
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

// get is table.get for the whole version. It searches from the newest SSTable to the oldest, so the
// first match is the result. The parameter over is the sequence number of the newest range
// tombstone that covers the key, or 0. SSTables that it hides are skipped.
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
		if i := findTable(tables, user); i < len(tables) && tables[i].covers(user) &&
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

// checkFilter consults the bloom filter of t. Whereas mayContain returns true for a filter that is
// not in memory, checkFilter reads the relevant page of it from the file, if that is local.
func (t *table) checkFilter(hash uint64) bool {
	if t.remote != nil {
		return t.mayContain(hash)
	}
	matches, err := t.reader.Load().CheckFilter(hash)
	return matches || err != nil // a lookup or the scrubber reports the error
}

// newestWhere is newestCandidate with the given test of the filter.
func (v *version) newestWhere(user []byte, from int, admits func(*table, uint64) bool) *table {
	hash := sstable.Hash(user)
	for level := from; level < compaction.NumLevels; level++ {
		tables := v.tables[level]
		if level > 0 {
			tables = tables[findTable(tables, user):]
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

// missingFrom returns the elements of added that are not among tables. The local and the remote
// form of an SSTable have the same number, but count as different.
func missingFrom(tables map[uint64]*table, added []LevelTable) []LevelTable {
	return slices.DeleteFunc(slices.Clone(added), func(a LevelTable) bool {
		t := tables[a.Meta.Num]
		return t != nil && t.meta.Object == a.Meta.Object
	})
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
