package repair

import (
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"
	"slices"
	"strings"

	"kvd/compaction"
	"kvd/lsm/internal/datadir"
	"kvd/lsm/internal/remote"
	"kvd/lsm/kv"
	"kvd/lsm/vfs"
	"kvd/sstable"
	"kvd/wal"
)

// Verification is the result of [Verify].
type Verification struct {
	Tables     int // intact SSTables; TableBytes and Entries also count only these
	TableBytes uint64
	Entries    uint64
	// Remote is the number of remote SSTables. Only their local parts were checked, and they are
	// not included in the counts above.
	Remote    int
	Segments  int
	Records   int
	LastSeq   sstable.Seq
	TornBytes int64 // unsynced WAL bytes lost in a crash; this is not corruption
	// Damages has one error for each corrupt region, at most 16 per file. Each error names the file
	// and is either a [*kv.CorruptError] or the error from reading the file.
	Damages []error
	// Leftovers lists obsolete files: old WAL segments, unused SSTables and manifests, and
	// temporary files left by a crash. lsm.Open removes them.
	Leftovers []string
}

// maxErrorsPerFile bounds the errors reported for one file.
const maxErrorsPerFile = 16

// Verify reads and checks the whole database in dir. lsm.Verify documents the checks. seen, if not
// nil, is called with the path of each SSTable and WAL segment before it is checked.
func Verify(fsys vfs.FS, dir string, seen func(name string)) (Verification, error) {
	c := &checker{dir: dir, seen: seen}
	fsys, closer, err := datadir.OpenToRead(fsys, dir)
	if err != nil {
		return c.result, fmt.Errorf("verify database: %w", err)
	}
	defer closer.Close()

	c.fs = fsys
	if seen == nil {
		c.seen = func(string) {}
	}

	c.names, err = fsys.List(dir)
	if err != nil {
		return c.result, err
	}

	l, err := c.layout()
	if err != nil {
		return c.result, err
	}
	if l == nil {
		c.checkWithoutManifest()
		return c.result, nil
	}

	c.listLeftovers(l)
	var levels compaction.Levels
	var valueFiles []*sstable.Meta
	for _, t := range l.Tables {
		c.checkTable(t.Meta.Num, t.Meta)
		if t.Level == compaction.ValueLevel {
			valueFiles = append(valueFiles, t.Meta)
		} else {
			levels[t.Level] = append(levels[t.Level], t.Meta)
		}
	}

	levels.Sort()
	if err := cmp.Or(levels.Check(), checkValueFiles(valueFiles)); err != nil {
		c.report(l.Manifest, datadir.CorruptAt(l.Manifest, -1, err.Error()))
	}
	c.checkLog(l)
	return c.result, nil
}

// checkValueFiles checks that the sequence number ranges of the value files are disjoint. Value
// files hold large values outside the tree, and a reader finds the right one by sequence number.
func checkValueFiles(files []*sstable.Meta) error {
	slices.SortFunc(files, func(a, b *sstable.Meta) int { return cmp.Compare(a.MinSeq, b.MinSeq) })
	for i := 1; i < len(files); i++ {
		if a, b := files[i-1], files[i]; a.MaxSeq >= b.MinSeq {
			return fmt.Errorf("the sequence numbers of value files %d and %d overlap", a.Num, b.Num)
		}
	}
	return nil
}

// checkSeparation compares the properties that describe value separation with the manifest.
func checkSeparation(m *sstable.Meta, p sstable.Properties) error {
	if p.IsValueFile != m.IsValueFile {
		return errors.New("the SSTable and the manifest disagree on whether it is a value file")
	}
	if p.ReferencedBytes != m.ReferencedBytes {
		return fmt.Errorf("the SSTable refers to %d bytes of values, but the manifest records %d",
			p.ReferencedBytes, m.ReferencedBytes)
	}
	return nil
}

// checker is the state of one call of Verify.
type checker struct {
	fs     vfs.FS
	dir    string
	names  []string     // in dir
	seen   func(string) // called with the name of each file that is checked
	result Verification
}

// report records err, if not nil, with the file name. It ignores a second error for the same
// offset.
func (c *checker) report(name string, err error) {
	if err == nil {
		return
	}

	err = datadir.WithFile(err, name)
	corrupt, isCorrupt := errors.AsType[*kv.CorruptError](err)
	if !isCorrupt && !strings.Contains(err.Error(), name) {
		err = fmt.Errorf("%s: %w", name, err)
	}

	for _, known := range c.result.Damages {
		e, isKnownCorrupt := errors.AsType[*kv.CorruptError](known)
		isSamePlace := isCorrupt && isKnownCorrupt && e.File == corrupt.File &&
			e.Offset == corrupt.Offset
		if isSamePlace || known.Error() == err.Error() {
			return
		}
	}
	c.result.Damages = append(c.result.Damages, err)
}

// layout determines which files should exist. It returns nil if no manifest is readable.
func (c *checker) layout() (*Layout, error) {
	current := filepath.Join(c.dir, datadir.CurrentName)
	num, err := datadir.ReadCurrent(c.fs, c.dir)
	switch {
	case err == nil:
		return c.checkManifest(num), nil
	case errors.Is(err, fs.ErrNotExist):
		dataFile := datadir.FirstDataFile(c.names)
		if dataFile == "" {
			return nil, fmt.Errorf("no database in %s: %w", c.dir, fs.ErrNotExist)
		}
		err = datadir.MissingCurrent(c.dir, dataFile)
	case errors.Is(err, datadir.ErrForeign) && len(c.numbers(datadir.FileManifest)) > 0:
		err = datadir.CorruptAt(current, 0, "the file does not start with a kvd format name")
	case errors.Is(err, datadir.ErrFormat), errors.Is(err, datadir.ErrRestoring):
		return nil, err
	}

	c.report(current, err)

	// Without CURRENT, the newest readable manifest is most likely the current one.
	nums := c.numbers(datadir.FileManifest)
	for _, num := range slices.Backward(nums) {
		if l := c.checkManifest(num); l != nil {
			return l, nil
		}
	}
	return nil, nil
}

// numbers returns the numbers of the files of one kind, ascending.
func (c *checker) numbers(want datadir.FileKind) (nums []uint64) {
	for _, base := range c.names {
		if kind, num := datadir.ParseName(base); kind == want {
			nums = append(nums, num)
		}
	}
	return datadir.Sorted(nums)
}

// checkManifest checks a manifest and returns its layout, or nil if it is corrupt.
func (c *checker) checkManifest(num uint64) *Layout {
	name := datadir.ManifestName(c.dir, num)
	l, err := readLayout(c.fs, c.dir, num)
	c.report(name, err)

	f, openErr := c.open(name, num)
	if openErr != nil {
		if err == nil || !errors.Is(openErr, fs.ErrNotExist) {
			c.report(name, openErr)
		}
		return nil
	}
	defer f.close()

	c.report(name, wal.VerifyHeader(f.segment))
	if err != nil {
		// A manifest has the format of a WAL segment. The empty Layout says that it starts at
		// position 0, and false that its records are not batches.
		c.reportGaps([]logFile{f}, &Layout{}, false)
		return nil
	}
	return l
}

// listLeftovers lists the obsolete files.
func (c *checker) listLeftovers(l *Layout) {
	for _, base := range c.names {
		kind, num := datadir.ParseName(base)
		name := filepath.Join(c.dir, base)

		isObsolete := false
		switch kind {
		case datadir.FileTemp:
			isObsolete = true
		case datadir.FileTable:
			isObsolete = l.Table(name) == nil
		case datadir.FileTail: // the local part of a remote SSTable, with its filter and index
			isObsolete = l.Table(name) == nil && !l.objects.IsPending(num)
		case datadir.FileStubs: // the local parts of a remote SSTable's values; see lsm.Tier.Stub
			isObsolete = l.Table(datadir.TailName(c.dir, num)) == nil
		case datadir.FileLog:
			isObsolete = num < l.LogSegment
		case datadir.FileManifest:
			isObsolete = name != l.Manifest
		}
		if isObsolete {
			c.result.Leftovers = append(c.result.Leftovers, name)
		}
	}
}

// checkWithoutManifest checks each SSTable and WAL segment independently.
func (c *checker) checkWithoutManifest() {
	for _, num := range c.numbers(datadir.FileTable) {
		c.checkTable(num, nil)
	}

	for _, num := range c.numbers(datadir.FileLog) {
		name := datadir.LogName(c.dir, num)
		c.seen(name)
		f, err := c.open(name, num)
		if err != nil {
			c.report(name, err)
			continue
		}
		c.result.Segments++
		c.report(name, wal.VerifyHeader(f.segment))
		c.reportGaps([]logFile{f}, nil, true) // no layout is known, and the records are batches
		f.close()
	}
}

// checkTable checks one SSTable, and compares it with m unless m is nil.
func (c *checker) checkTable(num uint64, m *sstable.Meta) {
	name := datadir.TableName(c.dir, num)
	if m != nil {
		name = datadir.LocalName(c.dir, m)
	}

	c.seen(name)
	f, err := c.fs.Open(name)
	if errors.Is(err, fs.ErrNotExist) {
		err = datadir.CorruptAt(name, -1, "the file is missing")
	}
	if err != nil {
		c.report(name, err)
		return
	}
	defer f.Close()

	r, err := openVerified(f, name, num, m)
	if err != nil {
		c.report(name, err)
		return
	}
	defer r.Close()

	if m != nil && m.IsRemote() {
		c.result.Remote++
		return
	}

	// Verify the blocks. If they are intact, compare the entries with the manifest.
	failed := r.Failures(maxErrorsPerFile)
	if len(failed) == 0 && m != nil {
		it := r.NewIter(sstable.IterOptions{NoFill: true, ReadaheadBytes: 256 << 10})
		err := cmp.Or(compaction.CheckTable(m, it), checkSeparation(m, r.Properties()))
		if err != nil && it.Err() == nil {
			err = datadir.CorruptAt(name, -1, err.Error())
		}
		if closeErr := it.Close(); err == nil {
			err = closeErr
		}
		if err != nil {
			failed = append(failed, err)
		}
	}

	for _, err := range failed {
		c.report(name, err)
	}

	if len(failed) == 0 {
		p := r.Properties()
		c.result.Tables++
		c.result.TableBytes += p.Bytes
		c.result.Entries += p.Entries
	}
}

// openVerified opens an SSTable with the ID in m or, if m is nil, with the ID in its footer.
func openVerified(f vfs.File, name string, num uint64, m *sstable.Meta) (*sstable.Reader, error) {
	size, err := f.Size()
	if err != nil {
		return nil, err
	}

	if m != nil && m.IsRemote() {
		return remote.OpenLocal(f, size, m)
	}

	var id sstable.ID
	if m != nil {
		id = sstable.ID{Num: m.Num, UID: m.UID}
		if size != int64(m.Bytes) {
			return nil, datadir.CorruptAt(name, min(size, int64(m.Bytes)),
				fmt.Sprintf("the file has %d bytes, but the manifest records %d", size, m.Bytes))
		}
	} else {
		id, err = sstable.ReadID(f, size)
		if corrupt, ok := errors.AsType[*sstable.CorruptError](err); ok {
			corrupt.Reason += "; it may be an unfinished file that the database does not need"
		}
		if err != nil {
			return nil, err
		}
		if id.Num != num {
			return nil, datadir.CorruptAt(name, -1, fmt.Sprintf(
				"the file contains a different SSTable, number %d", id.Num))
		}
	}

	return sstable.NewReader(f, size, id, nil)
}
