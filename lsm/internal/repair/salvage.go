package repair

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"path/filepath"
	"slices"

	"kvd/lsm/internal/datadir"
	"kvd/lsm/internal/manifest"
	"kvd/lsm/internal/wallclock"
	"kvd/lsm/kv"
	"kvd/lsm/tier"
	"kvd/lsm/vfs"
	"kvd/sstable"
)

// ErrNothingSalvaged means that no part of the database was readable. Nothing was written.
var ErrNothingSalvaged = errors.New(
	"nothing to salvage: no valid manifest, SSTable or WAL data found")

// Loss describes one corrupt region and the data lost with it.
type Loss struct {
	File   string
	Offset int64 // byte offset in the file; -1 for the whole file
	Reason string
	// From and To are the inclusive bounds of the lost keys. A nil bound is unbounded. Within this
	// range, the new database may have stale values, and deleted keys may reappear. To express
	// "after key k", From is k followed by a zero byte.
	From, To []byte
	Entries  uint64 // number of lost writes; 0 if unknown
	// FirstSeq and LastSeq are the inclusive bounds of the lost sequence numbers. LastSeq is 0 if
	// it is unknown, or if compaction has zeroed all sequence numbers of the SSTable.
	FirstSeq, LastSeq sstable.Seq
	// MayBeOld is an upper bound on the number of keys in the new database that may be stale: keys
	// in the range that are not known to be newer than the lost data.
	MayBeOld uint64
}

// SalvageReport is the result of [Salvage].
type SalvageReport struct {
	// Manifest is the manifest that determined which SSTables are live. It is empty if no manifest
	// was usable, in which case all existing SSTables and WAL segments were used.
	Manifest string
	Tables   int // SSTables from which data was read
	Segments int // WAL segments from which data was read
	Entries  uint64
	Records  int    // batches recovered from the WAL
	Keys     uint64 // keys in the new database
	// Losses lists the data that is missing or may be stale. If it is empty, the new database has
	// exactly the contents of the source.
	Losses []Loss
	// LostEntries is the number of SSTable entries known to be lost. It includes losses whose own
	// Entries field is 0.
	LostEntries uint64
	// Notes lists skipped files and corruption that caused no data loss.
	Notes []kv.CorruptError
}

// Destination is the new database that Salvage fills.
type Destination interface {
	SetApplicationID(manifest.ApplicationID) error
	Apply(*kv.Batch, kv.Durability) error
	Flush() error
	Close() error
}

// Iterator walks all keys of a Destination.
type Iterator interface {
	First() bool
	Next() bool
	Err() error
	Close() error
}

// SalvageConfig is what Salvage needs from the engine, which this package cannot import.
type SalvageConfig struct {
	// Open creates the new database in dir.
	Open func(dir string) (db Destination, newIter func() Iterator, err error)
	// Store holds the remote SSTables of the source. It may be nil.
	Store tier.Store
	// Wrote, if not nil, is called with the size of each pair that is written.
	Wrote func(bytes int)
}

// Salvage copies all intact data from the database in dir into a new database in the directory
// to. lsm.Salvage documents the guarantees and the errors.
func Salvage(
	ctx context.Context, fsys vfs.FS, dir, to string, o SalvageConfig,
) (*SalvageReport, error) {
	s := &salvage{ctx: ctx, outside: fsys, dir: filepath.Clean(dir), wrote: o.Wrote,
		store: o.Store, open: o.Open}
	if s.wrote == nil {
		s.wrote = func(int) {}
	}

	err := s.run(filepath.Clean(to))
	for i := range s.report.Losses {
		l := &s.report.Losses[i]
		l.MayBeOld = min(l.MayBeOld, s.report.Keys)
	}
	if err == nil || errors.Is(err, ErrNothingSalvaged) {
		return &s.report, err
	}
	return nil, fmt.Errorf("salvage %s to %s: %w", dir, to, err)
}

// An incomplete database must never appear at the destination. It is therefore built in a sibling
// directory or, if the destination exists, in a subdirectory.
const (
	partialSuffix = ".partial"
	partialName   = "salvage" + partialSuffix
)

// salvage is the state of one call of Salvage, which has four phases:
//
//  1. It reads the catalog, the list of live files, from the manifests (salvage_catalog.go).
//  2. It merges the readable parts of the SSTables, and writes the newest version of each key to
//     the new database (salvage_tables.go, salvage_values.go).
//  3. It applies the readable batches of the WAL, which are newer (salvage_log.go).
//  4. It verifies the new database and moves it to the destination.
//
// Corruption does not stop it. If data is lost, the report gets a Loss, and otherwise a note.
type salvage struct {
	ctx     context.Context
	fs      vfs.FS // bound to dir
	outside vfs.FS // for the new database
	dir     string
	wrote   func(int)
	report  SalvageReport

	application   manifest.ApplicationID
	mayHaveRanges bool       // the source's WAL may contain range tombstones
	store         tier.Store // may be nil

	catalog    catalog
	flushedSeq sstable.Seq // WAL records up to this sequence number are in SSTables already

	open    func(dir string) (Destination, func() Iterator, error)
	db      Destination
	newIter func() Iterator // of db
	batch   kv.Batch        // not yet written
}

func (s *salvage) run(to string) error {
	to, err := datadir.AbsPath(s.outside, to)
	if err != nil {
		return err
	}

	partial, exists, err := s.checkTarget(to)
	if err != nil {
		return err
	}

	fsys, closer, err := datadir.OpenToRead(s.outside, s.dir)
	if err != nil {
		return err
	}
	defer closer.Close()

	s.fs = fsys
	if err := s.readCatalog(); err != nil {
		return err
	}

	// The new directory takes its permissions from the destination or, without one, from the
	// source.
	like := s.fs
	if exists {
		target, closer, err := vfs.OpenDir(s.outside, to)
		if err != nil {
			return err
		}
		defer closer.Close()
		like = target
	}

	if err := datadir.MakeDir(s.outside, partial, like); err != nil {
		return err
	}

	err = s.write(partial)
	if err == nil {
		err = s.verify(partial)
	}

	if err == nil && exists {
		err = s.moveUp(partial, to)
	} else if err == nil {
		err = s.outside.Rename(partial, to)
	}

	if errors.Is(err, vfs.ErrLocked) { // the directory belongs to a concurrent salvage
		return err
	}
	if err != nil {
		s.removeFiles(partial)
		_ = s.outside.Remove(partial) // fails if it contains other files
		return err
	}
	if exists {
		return nil // moveUp has synced it, and its parent is unchanged
	}
	return s.outside.SyncDir(filepath.Dir(to))
}

// moveUp moves the files of a database from partial to its parent. CURRENT moves last, so Open
// refuses the directory until it is complete.
func (s *salvage) moveUp(partial, to string) error {
	// A salvage can take hours, in which another program may have begun to use the destination.
	names, err := s.outside.List(to)
	if err != nil {
		return err
	}
	if slices.ContainsFunc(names, datadir.OwnsName) {
		return fmt.Errorf("%w: %s is no longer empty", fs.ErrExist, to)
	}

	names, err = s.outside.List(partial)
	move := func(base string) {
		if err == nil {
			err = s.outside.Rename(filepath.Join(partial, base), filepath.Join(to, base))
		}
	}

	for _, base := range names {
		if kind, _ := datadir.ParseName(base); kind != datadir.FileOther {
			move(base)
		}
	}

	if err == nil {
		err = s.outside.SyncDir(to)
	}

	move(datadir.CurrentName)
	if err != nil {
		s.removeFiles(to)
		return err
	}

	s.removeFiles(partial) // the lock file
	_ = s.outside.Remove(partial)
	return s.outside.SyncDir(to)
}

// within reports whether name is dir or lies in it.
func within(dir, name string) (bool, error) {
	dir, err := filepath.Abs(dir)
	if err != nil {
		return false, err
	}
	name, err = filepath.Abs(name)
	if err != nil {
		return false, err
	}
	rel, err := filepath.Rel(dir, name)
	return err == nil && filepath.IsLocal(rel), nil // without a relative path, name is outside dir
}

// checkTarget checks that the destination is usable, and returns the directory in which to build
// the new database.
func (s *salvage) checkTarget(to string) (partial string, exists bool, err error) {
	inside, err := within(s.dir, to)
	if err != nil {
		return "", false, err
	}
	if inside {
		return "", false, fmt.Errorf("%w: the destination is inside the source directory",
			fs.ErrInvalid)
	}

	names, err := s.outside.List(to)
	exists = err == nil
	partial = to + partialSuffix
	if exists { // keep the directory: it may be a mount point
		partial = filepath.Join(to, partialName)
	} else if errors.Is(err, fs.ErrNotExist) {
		_, err = s.outside.List(partial)
	}

	// err is the result of listing to or, if that does not exist, of listing partial.
	hasPartialInside := exists && len(names) == 1 && names[0] == partialName
	hasPartialBeside := !exists && err == nil
	switch {
	case hasPartialInside || hasPartialBeside:
		err = fmt.Errorf("%w: %s was left by an interrupted salvage; remove it",
			fs.ErrExist, partial)
	case exists && len(names) > 0:
		err = fmt.Errorf("%w: %s is not empty", fs.ErrExist, to)
	case errors.Is(err, fs.ErrNotExist):
		err = nil
	}
	return partial, exists, err
}

// write builds the new database. It writes the SSTables first and then the WAL, whose records are
// newer.
func (s *salvage) write(partial string) (err error) {
	s.db, s.newIter, err = s.open(partial)
	if err != nil {
		return err
	}
	defer func() {
		if closeErr := s.db.Close(); err == nil {
			err = closeErr
		}
	}()

	if err := s.db.SetApplicationID(s.application); err != nil {
		return err
	}
	if err := s.writeTables(); err != nil {
		return err
	}
	if err := s.writeLog(); err != nil {
		return err
	}
	if err := s.flush(); err != nil {
		return err
	}

	if s.report.Tables+s.report.Segments == 0 && !s.catalog.isComplete {
		return ErrNothingSalvaged
	}
	if err := s.db.Flush(); err != nil {
		return err
	}
	return s.countKeys()
}

// batchTargetBytes is the target size of the batches written to the new database.
const batchTargetBytes = 1 << 20

// put adds a pair to the batch, and writes the batch if it is full.
func (s *salvage) put(kind kv.Kind, key, value []byte) error {
	s.addPut(kind, key, value)
	if s.batch.Bytes() < batchTargetBytes {
		return nil
	}
	return s.flush()
}

// addPut adds a stored pair to the batch.
func (s *salvage) addPut(kind kv.Kind, key, stored []byte) {
	s.wrote(len(key) + len(stored))
	if kind == kv.KindExpiring {
		value, expires := kv.SplitExpiry(stored)
		s.batch.PutExpiring(key, value, wallclock.Time(expires))
		return
	}
	s.batch.Put(key, stored)
}

// flush writes the batch. It uses NoSync, because a salvage that does not finish is discarded.
func (s *salvage) flush() error {
	if err := s.ctx.Err(); err != nil {
		return err
	}
	if s.batch.Len() == 0 {
		return nil
	}
	if err := s.db.Apply(&s.batch, kv.NoSync); err != nil {
		return err
	}
	s.batch.Reset()
	return nil
}

// countKeys counts the keys of the new database, reading all of it.
func (s *salvage) countKeys() error {
	it := s.newIter()
	for ok := it.First(); ok; ok = it.Next() {
		s.report.Keys++
		if s.report.Keys%1024 == 0 && s.ctx.Err() != nil {
			break
		}
	}

	err := it.Err()
	if closeErr := it.Close(); err == nil {
		err = closeErr
	}
	if err == nil {
		err = s.ctx.Err()
	}
	return err
}

// verify verifies the files of the new database.
func (s *salvage) verify(partial string) error {
	v, err := Verify(s.outside, partial, nil)
	if err == nil && len(v.Damages) > 0 {
		err = fmt.Errorf("the new database failed verification: %w", errors.Join(v.Damages...))
	}
	return err
}

// removeFiles removes the database files in dir, ignoring errors.
func (s *salvage) removeFiles(dir string) {
	names, err := s.outside.List(dir)
	if err != nil {
		return
	}
	for _, base := range names {
		if datadir.OwnsName(base) {
			_ = vfs.RemoveFile(s.outside, filepath.Join(dir, base))
		}
	}
}

// addLoss reports that data is missing or may be stale.
func (s *salvage) addLoss(l Loss) { s.report.Losses = append(s.report.Losses, l) }

// note reports a skipped file, or corruption that has lost no data.
func (s *salvage) note(file string, offset int64, reason string) {
	s.report.Notes = append(s.report.Notes, *datadir.CorruptAt(file, offset, reason))
}
