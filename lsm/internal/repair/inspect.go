package repair

import (
	"bytes"
	"cmp"
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"
	"slices"

	"kvd/compaction"
	"kvd/lsm/internal/datadir"
	"kvd/lsm/internal/manifest"
	"kvd/lsm/internal/rangedel"
	"kvd/lsm/internal/remote"
	"kvd/lsm/internal/walfile"
	"kvd/lsm/kv"
	"kvd/lsm/vfs"
	"kvd/sstable"
	"kvd/wal"
)

// Layout describes a data directory according to its current manifest.
type Layout struct {
	Dir        string
	Manifest   string // path of the manifest
	Edits      int
	DatabaseID uint64
	Whose      manifest.ApplicationID // the application that owns the database
	LogSegment uint64                 // oldest WAL segment that recovery needs; 0 means all
	LogStart   wal.Pos                // position of the first record of LogSegment
	LogEnd     wal.Pos                // end of the WAL after a clean Close; otherwise 0
	LastSeq    sstable.Seq            // highest sequence number in any SSTable
	NextFile   uint64
	Tables     []manifest.LevelTable      // sorted by level, then by file number
	Deleted    compaction.RangeTombstones // the live range tombstones
	Logs       []string                   // paths of the WAL segments that recovery needs, in order
	OldLogs    []string                   // paths of obsolete WAL segments, kept for reuse

	objects manifest.Objects
}

// ManifestEdit is one record of a manifest. Numeric fields that the record does not change are 0.
type ManifestEdit struct {
	Number     int // position in the file, starting at 1
	DatabaseID uint64
	LogSegment uint64
	LogStart   wal.Pos
	LogEnd     wal.Pos
	LastSeq    sstable.Seq
	NextFile   uint64
	Added      []manifest.LevelTable
	Removed    []manifest.RemovedTable
	Deleted    compaction.RangeTombstones // new range tombstones
	Ended      compaction.RangeTombstones // range tombstones that no longer cover any data
}

// InspectLayout reads the current manifest of dir. It reports corruption as a [*kv.CorruptError].
func InspectLayout(fsys vfs.FS, dir string) (*Layout, error) {
	num, err := datadir.ReadCurrent(fsys, dir)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, fmt.Errorf("no database in %s: %w", dir, fs.ErrNotExist)
	}
	if err != nil {
		return nil, err
	}
	return readLayout(fsys, dir, num)
}

// readLayout returns the layout according to manifest num.
func readLayout(fsys vfs.FS, dir string, num uint64) (*Layout, error) {
	var s manifest.State
	edits := 0
	err := manifest.Read(fsys, dir, num, func(e *manifest.Edit) error {
		edits++
		return s.Apply(e)
	})
	if err != nil {
		return nil, err
	}

	all := s.Snapshot()
	l := &Layout{Dir: dir, Manifest: datadir.ManifestName(dir, num), Edits: edits,
		DatabaseID: s.DatabaseID, LogSegment: s.LogSegment, LogStart: s.LogStart, LogEnd: s.LogEnd,
		LastSeq: s.LastSeq, NextFile: s.NextFile, Tables: all.Added, Deleted: all.Deleted,
		objects: s.Objects}
	l.Whose, err = manifest.ReadApplicationID(fsys, dir, num)
	if err != nil {
		return nil, err
	}

	slices.SortFunc(l.Tables, func(a, b manifest.LevelTable) int {
		return cmp.Or(cmp.Compare(a.Level, b.Level), cmp.Compare(a.Meta.Num, b.Meta.Num))
	})

	logs, err := datadir.ListFiles(fsys, dir, datadir.FileLog)
	for _, num := range logs {
		if num < l.LogSegment {
			l.OldLogs = append(l.OldLogs, datadir.LogName(dir, num))
		} else {
			l.Logs = append(l.Logs, datadir.LogName(dir, num))
		}
	}
	return l, err
}

// InspectManifest calls fn for each edit in a manifest file, in order.
func InspectManifest(fsys vfs.FS, name string, fn func(ManifestEdit) error) error {
	kind, num := datadir.ParseName(filepath.Base(name))
	if kind != datadir.FileManifest {
		return fmt.Errorf("%s is not a manifest file name", name)
	}

	number := 0
	return manifest.Read(fsys, filepath.Dir(name), num, func(e *manifest.Edit) error {
		number++
		return fn(ManifestEdit{
			Number:     number,
			DatabaseID: e.DatabaseID,
			LogSegment: e.LogSegment,
			LogStart:   e.LogStart,
			LogEnd:     e.LogEnd,
			LastSeq:    e.LastSeq,
			NextFile:   e.NextFile,
			Added:      e.Added,
			Removed:    e.Removed,
			Deleted:    e.Deleted,
			Ended:      e.Ended,
		})
	})
}

// LogWrite is one write in a WAL segment. Key and Value are valid only during the callback.
type LogWrite struct {
	Offset int64 // file offset of the frame that contains the write
	Seq    sstable.Seq
	Kind   kv.Kind
	Key    []byte
	Value  []byte
}

// LogInfo summarizes a WAL segment.
type LogInfo struct {
	Header          wal.Header
	Frames, Records int
	Writes          int
	FirstPos, End   wal.Pos     // log positions at which the records start and end
	Durable         wal.Pos     // synced position recorded in the last frame
	FirstSeq        sstable.Seq // 0 if the segment has no writes
	LastSeq         sstable.Seq
	StopOffset      int64  // file offset at which the sequence of frames ends
	Stop            string // why the sequence ends there
	// Beyond is the number of valid frames after StopOffset. It is zero after a normal end or a
	// torn tail. A nonzero count means either corruption or frames that survived a crash after a
	// torn frame. [Verify] distinguishes the two cases.
	Beyond int
}

// InspectLog calls fn for each write in a WAL segment, until the sequence of valid frames ends. It
// returns a [*kv.CorruptError] for a corrupt header or for a malformed batch in a valid frame.
func InspectLog(fsys vfs.FS, name string, fn func(LogWrite) error) (info LogInfo, err error) {
	kind, num := datadir.ParseName(filepath.Base(name))
	if kind != datadir.FileLog {
		return info, fmt.Errorf("%s is not a WAL segment file name", name)
	}

	f, size, err := datadir.OpenSized(fsys, name)
	if err != nil {
		return info, err
	}
	defer f.Close()

	r, err := wal.NewReader(wal.Segment{Number: num, R: f, Size: size})
	if err != nil {
		return info, datadir.WithFile(err, name)
	}

	info.Header = r.Header()
	for r.Next() {
		frame := r.Frame()
		if info.Frames == 0 {
			info.FirstPos = frame.Pos
		}
		info.Frames++
		info.End = frame.End()
		info.Durable = frame.Durable
		if err := info.addFrame(name, frame, fn); err != nil {
			return info, err
		}
	}

	info.StopOffset = r.Offset()
	info.Stop = r.Stop()
	if r.Err() != nil {
		return info, r.Err()
	}

	// Count the frames beyond that point. Resync skips invalid bytes up to the next valid frame.
	for r.Next() || r.Resync() {
		info.Beyond++
	}
	return info, r.Err()
}

// addFrame counts the records of one frame and calls fn for their writes.
func (info *LogInfo) addFrame(name string, f wal.Frame, fn func(LogWrite) error) error {
	for p := f.Payload; len(p) > 0; {
		rec, rest, ok := wal.NextRecord(p)
		if !ok {
			return datadir.CorruptAt(name, f.Offset, "malformed record in a valid frame")
		}

		p = rest
		info.Records++
		ops, seq, _, err := walfile.OpenBatch(rec)
		for err == nil && ops.Next() {
			if info.Writes == 0 {
				info.FirstSeq = seq
			}
			info.Writes++
			info.LastSeq = seq
			if err := fn(LogWrite{f.Offset, seq, ops.Kind, ops.Key, ops.Value}); err != nil {
				return err
			}
			seq++
		}

		if err == nil {
			err = ops.Err
		}
		if err != nil {
			return datadir.CorruptAt(name, f.Offset, err.Error())
		}
	}

	return nil
}

// Table returns the SSTable with the given file name, or nil if it is not in the layout.
func (l *Layout) Table(name string) *manifest.LevelTable {
	for i, t := range l.Tables {
		if filepath.Base(l.TableName(t)) == filepath.Base(name) {
			return &l.Tables[i]
		}
	}
	return nil
}

// TableName returns the path of an SSTable in the layout.
func (l *Layout) TableName(t manifest.LevelTable) string { return datadir.LocalName(l.Dir, t.Meta) }

// InspectTable opens an SSTable of l and passes it to fn. It returns a [*kv.CorruptError] if the
// SSTable is corrupt. For a remote SSTable, fn can read only the filter, index and properties.
func (l *Layout) InspectTable(
	fsys vfs.FS, t manifest.LevelTable, fn func(r *sstable.Reader) error,
) error {
	name := l.TableName(t)
	f, size, err := datadir.OpenSized(fsys, name)
	if err != nil {
		return datadir.MissingFile(name, err)
	}
	defer f.Close()

	if size != int64(t.Meta.Bytes) && !t.Meta.IsRemote() {
		return datadir.CorruptAt(name, size,
			fmt.Sprintf("wrong file size: the manifest records %d bytes",
				t.Meta.Bytes))
	}

	r, err := remote.OpenLocal(f, size, t.Meta)
	if err == nil {
		defer r.Close()
		err = fn(r)
	}
	return datadir.WithFile(err, name)
}

// Place is one version of a key and its location on disk. For a range tombstone that covers the
// key, Value is the exclusive end of the range.
type Place struct {
	File string
	// Level is the level of the SSTable, compaction.ValueLevel for a file of separated values, or
	// -1 for the WAL and the manifest.
	Level  int
	Offset int64 // file offset of the WAL frame; -1 for other files
	Seq    sstable.Seq
	Kind   kv.Kind
	Value  []byte // valid only during the callback
	Old    bool   // the version is in an obsolete WAL segment
}

// Find calls fn for every version of key that is still on disk: the current version, shadowed
// versions, and versions that remain only in the WAL. If some files are unreadable, Find searches
// the others and returns the combined errors. Find does not read the object store, so a remote
// SSTable whose filter matches the key counts as unreadable.
func (l *Layout) Find(fsys vfs.FS, key []byte, fn func(Place) error) error {
	var errs []error
	for _, t := range l.Tables {
		if !t.Meta.Overlaps(key, key) {
			continue
		}

		err := l.InspectTable(fsys, t, func(r *sstable.Reader) error {
			if !r.MayContain(sstable.Hash(key)) {
				return nil
			}
			it := r.NewIter(sstable.IterOptions{NoFill: true})
			for ok := it.SeekGE(key); ok && bytes.Equal(it.Key().User, key); ok = it.Next() {
				err := fn(Place{File: l.TableName(t), Level: t.Level, Offset: -1,
					Seq: it.Key().Seq(), Kind: it.Key().Kind(), Value: it.Value()})
				if err != nil {
					return errors.Join(err, it.Close())
				}
			}
			return errors.Join(it.Err(), it.Close())
		})
		errs = append(errs, err)
	}

	if i, in := l.Deleted.Find(key); in {
		t := l.Deleted[i]
		errs = append(errs, fn(Place{File: l.Manifest, Level: -1, Offset: -1, Seq: t.Seq,
			Kind: kv.KindDeleteRange, Value: t.Upper}))
	}

	for i, name := range slices.Concat(l.OldLogs, l.Logs) {
		_, err := InspectLog(fsys, name, func(w LogWrite) error {
			coversKey := w.Kind == kv.KindDeleteRange && bytes.Compare(w.Key, key) <= 0 &&
				rangedel.Before(key, rangedel.NilIfEmpty(w.Value))
			if !coversKey && !bytes.Equal(w.Key, key) {
				return nil
			}
			return fn(Place{File: name, Level: -1, Offset: w.Offset, Seq: w.Seq, Kind: w.Kind,
				Value: w.Value, Old: i < len(l.OldLogs)})
		})
		errs = append(errs, err)
	}
	return errors.Join(errs...)
}
