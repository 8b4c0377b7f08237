package lsm

import (
	"context"

	"kvd/lsm/internal/manifest"
	"kvd/lsm/internal/repair"
	"kvd/lsm/vfs"
)

// Elsewhere describes a remote SSTable that a checkpoint needs as a local file. File is the base
// name that the file must have, Object names the object with its contents, and Bytes is its size.
//
// It is meant for the kvd server; programs that embed the engine do not need it.
type Elsewhere = manifest.Elsewhere

// Localize rewrites the manifest of a checkpoint to list all SSTables as local files, and returns
// the SSTables that the caller must download. The checkpoint is not a valid database until those
// files are in place. After that it needs no object store. The checkpoint keeps the tail file of
// each remote SSTable, which is the local copy of its filter and index. These files protect the
// objects from deletion.
//
// It is meant for the kvd server; programs that embed the engine do not need it.
func Localize(fsys vfs.FS, dir string) (remote []Elsewhere, err error) {
	return manifest.Localize(fsys, dir)
}

// LevelTable is an SSTable (Meta) and its Level in the LSM tree, or [ValueLevel].
type LevelTable = manifest.LevelTable

// Layout describes a data directory according to its current manifest.
// Its methods are Find, Table, TableName and InspectTable. For these, and for the fields of all
// report types, see "go doc -all kvd/lsm/internal/repair".
type Layout = repair.Layout

// ManifestEdit is one record of a manifest. Numeric fields that the record does not change are 0.
// Its fields are documented at [repair.ManifestEdit].
type ManifestEdit = repair.ManifestEdit

// LogWrite is one write in a WAL segment. Key and Value are valid only during the callback.
// Its fields are documented at [repair.LogWrite].
type LogWrite = repair.LogWrite

// LogInfo summarizes a WAL segment.
// Its fields are documented at [repair.LogInfo].
type LogInfo = repair.LogInfo

// Place is one version of a key and its location on disk.
// Its fields are documented at [repair.Place].
type Place = repair.Place

// Verification is the result of [Verify].
// Its fields are documented at [repair.Verification].
type Verification = repair.Verification

// SalvageReport is the result of [Salvage].
// Its fields are documented at [repair.SalvageReport].
type SalvageReport = repair.SalvageReport

// Loss describes one corrupt region and the data lost with it.
// Its fields are documented at [repair.Loss].
type Loss = repair.Loss

// ErrNothingSalvaged means that no part of the database was readable. Nothing was written.
var ErrNothingSalvaged = repair.ErrNothingSalvaged

// InspectLayout reads the current manifest of dir. It reports corruption as a [*CorruptError].
func InspectLayout(fsys vfs.FS, dir string) (*Layout, error) {
	return repair.InspectLayout(fsys, dir)
}

// InspectManifest calls fn for each edit in a manifest file, in order.
func InspectManifest(fsys vfs.FS, name string, fn func(ManifestEdit) error) error {
	return repair.InspectManifest(fsys, name, fn)
}

// InspectLog calls fn for each write in a WAL segment, until the sequence of valid frames ends. It
// returns a [*CorruptError] for a corrupt header or for a malformed batch in a valid frame.
func InspectLog(fsys vfs.FS, name string, fn func(LogWrite) error) (info LogInfo, err error) {
	return repair.InspectLog(fsys, name, fn)
}

// Verify reads and checks the whole database in dir:
//
//   - CURRENT and the manifest;
//   - every SSTable block, against its checksum, the key order, the bloom filter and the manifest;
//   - every level, for overlapping SSTables, and the value files, for overlapping sequence numbers;
//   - every WAL frame and batch that recovery needs.
//
// Verify continues after finding corruption and lists its findings in Damages. If the manifest is
// unreadable, it checks each file independently. An error means that verification could not run,
// for example because of [ErrLocked] or because dir contains no database. If seen is not nil, it is
// called before each SSTable and WAL segment is read.
func Verify(fsys vfs.FS, dir string, seen func(name string)) (Verification, error) {
	return repair.Verify(fsys, dir, seen)
}

// SalvageOptions configures [Salvage]. The zero value selects the defaults.
type SalvageOptions struct {
	// New holds the options for the new database. FS and ReadOnly are ignored. Tier.Store is used
	// to read the remote SSTables of the source. The new database is entirely local.
	New Options
	// Wrote, if not nil, is called after each pair is written, with the combined size of its key
	// and value.
	Wrote func(bytes int)
}

// Salvage copies all intact data from the database in dir into a new database in the directory to,
// and reports what was lost. Use it when [Open] refuses a directory or [Verify] finds corruption.
// Salvaging an intact database produces a copy with the same contents.
//
// dir is never modified and must not be open elsewhere. The destination must be empty or not exist,
// and must not be inside dir. The new database appears there only once it is complete, durable and
// verified. It is built in to+".partial" or, if the destination exists, in its subdirectory
// "salvage.partial".
//
// Salvage uses every SSTable block with a valid checksum, even if the index, filter or footer is
// lost. It also uses every valid WAL frame, including frames after a corrupt region. Each batch is
// recovered entirely or not at all. Unreadable data is listed in Losses. In those key ranges,
// values may be stale and deleted keys may reappear. Without a readable manifest this applies to
// all keys, because obsolete SSTables cannot be distinguished from live ones.
//
// A separated value, which is stored in a value file outside the tree, is recovered only if its
// reference in the tree is intact too. If only the value is lost, its key is omitted and listed in
// Losses.
//
// A read from dir that fails with EIO is treated as corruption. Other errors stop the salvage and
// leave the destination unchanged. They include:
//
//   - [ErrLocked], [ErrDiskFull] and the error of ctx;
//   - [ErrFormat] for an unsupported format version;
//   - [fs.ErrNotExist] if dir contains no database;
//   - [fs.ErrExist] if the destination is not empty;
//   - [ErrNothingSalvaged], which is returned together with a report.
func Salvage(
	ctx context.Context, fsys vfs.FS, dir, to string, o SalvageOptions,
) (*SalvageReport, error) {
	options := o.New
	options.FS = fsys
	options.ReadOnly = false
	options.Tier = Tier{}
	open := func(dir string) (repair.Destination, func() repair.Iterator, error) {
		db, err := Open(dir, options)
		if err != nil {
			return nil, nil, err
		}
		newIter := func() repair.Iterator { return db.NewIter(IterOptions{}) }
		return salvageDestination{db}, newIter, nil
	}

	return repair.Salvage(ctx, fsys, dir, to, repair.SalvageConfig{
		Open: open, Store: o.New.Tier.Store, Wrote: o.Wrote,
	})
}

// salvageDestination implements [repair.Destination].
type salvageDestination struct{ *DB }

func (d salvageDestination) SetApplicationID(id ApplicationID) error {
	return d.Hooks().SetApplicationID(id)
}
