package lsm

import (
	"cmp"
	"fmt"
	"slices"
	"sort"

	"kvd/compaction"
	"kvd/lsm/internal/manifest"
	"kvd/sstable"
)

// With Options.SeparateValues, a flush writes large values to a value file, and only references to
// the tree. A value file is an SSTable in which each value has its key and its sequence number.
// Versions and the manifest list the value files as an extra level, so they are opened, scrubbed,
// backed up, restored and deleted like any other SSTable.
//
// These invariants hold in every version:
//
//   - The value files have disjoint ranges of sequence numbers, and a reference keeps its sequence
//     number. That number therefore selects the file, and the key selects the value in it.
//   - Each reference that a reader can see has its value. Other references may have lost theirs,
//     and are never followed.

// ValueLevel is the [LevelTable].Level of a value file; see Options.SeparateValues.
const ValueLevel = compaction.ValueLevel

// tree returns the SSTables of each level, without the value files.
func (v *version) tree() [][]*table { return v.tables[:ValueLevel] }

// hasValueFiles reports whether v has separated values.
func (v *version) hasValueFiles() bool { return len(v.tables[ValueLevel]) > 0 }

// applyToValueFiles returns the value files after e, in the order of their sequence numbers.
func applyToValueFiles(files []*table, e *manifest.Edit, tableOf func(num uint64) *table) (
	[]*table, error,
) {
	var added []*table
	for _, a := range e.Added {
		if a.Level == ValueLevel {
			added = append(added, tableOf(a.Meta.Num))
		}
	}

	removed := make(map[uint64]bool)
	for _, r := range e.Removed {
		if r.Level == ValueLevel {
			removed[r.Num] = true
		}
	}

	if len(added)+len(removed) == 0 {
		return files, nil
	}

	isRemoved := func(t *table) bool { return removed[t.meta.Num] }
	files = append(slices.DeleteFunc(slices.Clone(files), isRemoved), added...)
	slices.SortFunc(files, func(a, b *table) int {
		return cmp.Compare(a.meta.MinSeq, b.meta.MinSeq)
	})

	for i := 1; i < len(files); i++ {
		if a, b := files[i-1].meta, files[i].meta; a.MaxSeq >= b.MinSeq {
			return nil, fmt.Errorf("%w: the sequence numbers of value files %d and %d overlap",
				manifest.ErrMalformed, a.Num, b.Num)
		}
	}
	return files, nil
}

// findValueFile returns the index of the first value file that ends at or after seq.
func findValueFile(files []*table, seq sstable.Seq) int {
	return sort.Search(len(files), func(i int) bool { return files[i].meta.MaxSeq >= seq })
}

// getSeparated appends the value of the reference with the given key and sequence number to dst.
func (v *version) getSeparated(dst, user []byte, seq sstable.Seq, wait readTier, limit int) (
	[]byte, error,
) {
	files := v.tables[ValueLevel]
	if i := findValueFile(files, seq); i < len(files) {
		value, _, found, ok, err := files[i].get(dst, user, sstable.Hash(user), seq, wait, limit)
		if err != nil {
			return dst, err
		}
		if ok && found == seq {
			return value, nil
		}
	}
	return dst, v.missingValue(seq)
}

// missingValue returns the error for a reference without a value. Checksums and the manifest reveal
// corrupt and missing files before that, so it indicates a bug or faulty memory.
func (v *version) missingValue(seq sstable.Seq) error {
	dir := slices.Concat(v.tree()...)[0].db.dir // the tree has at least the reference
	e := &CorruptError{File: dir, Offset: -1,
		Reason: fmt.Sprintf("the separated value with sequence number %d is missing", seq)}
	files := v.tables[ValueLevel]
	if i := findValueFile(files, seq); i < len(files) && files[i].meta.MinSeq <= seq {
		e.File = files[i].name
	}
	return e
}

// valueIters reads the value files for a cursor. Consecutive keys are usually in different files,
// so one iterator jumps between them, and relies on the block cache to keep the current block of
// each. With NoFill the cache does not, so each file gets its own iterator instead. Together those
// stay within a quarter of Options.bufferBytes.
type valueIters struct {
	levelIter
	perFile []*levelIter
	last    int // index in perFile of the iterator that was used last
}

// valueIterBytes is the memory that an iterator of valueIters.perFile is allowed.
const valueIterBytes = 32 << 10

// of returns the iterator for a value file. It invalidates the previous value.
func (v *valueIters) of(file int) *levelIter {
	if !v.opts.NoFill || file >= len(v.tables) {
		return &v.levelIter
	}

	t := v.tables[file]
	// Values that are this large on average have a block each, so keeping a block saves no read.
	if t.meta.RawBytes > t.meta.Entries*uint64(valueIterBytes/4) {
		return &v.levelIter
	}

	if v.perFile == nil {
		limit := int(t.db.opts.bufferBytes() / 4 / valueIterBytes)
		v.perFile = make([]*levelIter, min(len(v.tables), limit))
	}

	// Release the previous iterator if a large value has made it exceed its allowance.
	if l := v.perFile[v.last]; l != nil && len(l.it.Value()) > valueIterBytes/2 {
		l.leave()
		v.perFile[v.last] = nil
	}

	v.last = file % len(v.perFile)
	if v.perFile[v.last] == nil {
		v.perFile[v.last] = new(levelIter)
		v.perFile[v.last].init(v.tables, v.seq, v.opts)
	}
	return v.perFile[v.last]
}

// close releases the files. readSeparated has recorded any error.
func (v *valueIters) close() {
	v.leave()
	for _, l := range v.perFile {
		if l != nil {
			l.leave()
		}
	}
	v.tables = nil
	v.perFile = nil
	v.last = 0
}

// readSeparated returns the value of the reference that c is on, which is valid until the next
// call. On failure, it ends the iteration with an error.
func (c *cursor) readSeparated() (value []byte, ok bool) {
	seq := c.valueSeq
	if c.position == positionForward {
		seq = c.merge.Key().Seq()
	}

	file := findValueFile(c.separated.tables, seq)
	l := c.separated.of(file)
	ok = l.enter(file) && l.it.SeekGE(c.key)
	for ; ok && same(l.it.Key().User, c.key); ok = l.it.Next() {
		if l.it.Key().Seq() == seq {
			return l.it.Value(), true
		}
	}

	c.position = positionNone
	c.err = l.Err()
	c.state.version.reportError(c.err)
	if c.err == nil {
		c.err = c.state.version.missingValue(seq)
	}
	return nil, false
}

// deletedValueBytes estimates the size of the separated values that are covered by range
// tombstones. It considers only the tombstones whose sequence numbers exceed the argument.
func (s *readState) deletedValueBytes(after sstable.Seq) (bytes uint64) {
	if !s.version.hasValueFiles() {
		return 0
	}
	for _, r := range s.ranges.Within(after, sstable.SeqMax) {
		bytes += s.version.valueBytesIn(r.Lower, r.Upper)
	}
	return bytes
}

// valueBytesIn estimates the size of the separated values of the keys in [lower, upper). It uses
// only the indexes that are in memory.
func (v *version) valueBytesIn(lower, upper []byte) (bytes uint64) {
	v.eachOverlapping(lower, upper, func(level, i int) {
		m := v.tables[level][i].meta
		share := min(float64(v.between(level, i, lower, upper))/float64(m.Bytes), 1)
		bytes += uint64(share * float64(m.ReferencedBytes))
	})
	return bytes
}

// maxRangeEntries limits the entries of one SSTable that readValueBytesIn reads.
const maxRangeEntries = 256

// readValueBytesIn is like valueBytesIn for a short range, but reads the entries. It skips an
// SSTable that is larger than the values that it refers to, because reading it could cost more than
// the garbage that it reveals. It ignores errors.
func (v *version) readValueBytesIn(lower, upper []byte) (bytes uint64) {
	v.eachOverlapping(lower, upper, func(level, i int) {
		t := v.tables[level][i]
		if t.remote != nil || t.meta.ReferencedBytes < t.meta.Bytes {
			return
		}

		it := t.reader.Load().NewIter(sstable.IterOptions{Lower: lower, Upper: upper})
		defer it.Close()
		for n, ok := 0, it.SeekGE(lower); ok && n < maxRangeEntries; n, ok = n+1, it.Next() {
			if upper != nil && string(it.Key().User) >= string(upper) {
				break // the iterator goes on to the end of its block
			}
			if it.Key().Kind() == sstable.KindReference {
				bytes += uint64(sstable.ReferencedBytes(it.Value()))
			}
		}
	})
	return bytes
}

// eachOverlapping visits the SSTables of the tree that overlap [lower, upper).
func (v *version) eachOverlapping(lower, upper []byte, visit func(level, i int)) {
	for level, tables := range v.tree() {
		i := 0
		if level > 0 {
			i = findTable(tables, lower)
		}

		for ; i < len(tables) && (level == 0 || tables[i].overlaps(lower, upper)); i++ {
			if tables[i].overlaps(lower, upper) {
				visit(level, i)
			}
		}
	}
}

// separatedBytes returns the size of the newest value of user if that is separated, and otherwise
// 0. v must have value files. It reads only the tree, and ignores errors, which the lookup records.
func (v *version) separatedBytes(user []byte) uint64 {
	defer v.tables[ValueLevel][0].db.readers.Enter().Exit()
	stored, kind, _, found, _ := v.get(nil, user, sstable.Hash(user), sstable.SeqMax, 0,
		readBackground, sstable.NoLimit)
	if !found || kind != sstable.KindReference {
		return 0
	}
	return uint64(sstable.ReferencedBytes(stored))
}
