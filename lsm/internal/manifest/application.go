package manifest

import (
	"path/filepath"
	"slices"

	"kvd/lsm/internal/datadir"
	"kvd/lsm/vfs"
	"kvd/wal"
)

// ApplicationID identifies the application whose records a database holds, so that a program can
// refuse a database that belongs to another. The ID is not stored as a key. Zero means that no ID
// has been set.
//
// The ID is stored in the manifest header, in the field that a WAL segment uses for its log ID.
// Versions of this package without application IDs open the database and discard the ID. If
// discarding it is unsafe, set the [ApplicationOnly] bit.
type ApplicationID uint64

// ApplicationOnly is a bit of an [ApplicationID]. Setting it changes the format name in CURRENT, so
// that versions without application IDs refuse the database with [ErrFormat].
const ApplicationOnly ApplicationID = 1 << 63

// ReadApplicationID returns the id in the header of a manifest.
func ReadApplicationID(fsys vfs.FS, dir string, num uint64) (ApplicationID, error) {
	name := datadir.ManifestName(dir, num)
	f, err := fsys.Open(name)
	if err != nil {
		return 0, err
	}
	defer f.Close()
	size, err := f.Size()
	if err != nil {
		return 0, err
	}
	h, err := wal.ReadHeader(f, size)
	return ApplicationID(h.Log), datadir.WithFile(err, name)
}

// FindForeign returns the name of a manifest that another program has made in a directory
// without CURRENT, "" if there is none: stores of the same family have files of that name. One that
// does not verify, with nothing but files of the engine beside it, is what a crash left of the
// making of a database.
func FindForeign(fsys vfs.FS, dir string) string {
	names, err := fsys.List(dir)
	isForeign := func(base string) bool {
		return !datadir.OwnsName(base) &&
			base != datadir.DiskName
	}
	if err != nil || !slices.ContainsFunc(names, isForeign) {
		return ""
	}
	for _, base := range names {
		if kind, num := datadir.ParseName(base); kind == datadir.FileManifest {
			if _, err := ReadApplicationID(fsys, dir, num); err != nil {
				return filepath.Join(dir, base)
			}
		}
	}
	return ""
}
