package manifest

import (
	"path/filepath"
	"slices"

	"kvd/lsm/internal/datadir"
	"kvd/lsm/vfs"
	"kvd/wal"
)

// ApplicationID identifies the application that owns a database; see lsm.ApplicationID. It is
// stored in the manifest header, in the field that a WAL segment uses for its log ID.
type ApplicationID uint64

// ApplicationOnly is a flag in an ApplicationID. If it is set, the database uses at least the
// format kvd-2, so that old versions, which do not check application IDs, refuse to open it.
const ApplicationOnly ApplicationID = 1 << 63

// ReadApplicationID returns the ID in the header of a manifest.
func ReadApplicationID(fsys vfs.FS, dir string, num uint64) (ApplicationID, error) {
	name := datadir.ManifestName(dir, num)
	f, size, err := datadir.OpenSized(fsys, name)
	if err != nil {
		return 0, err
	}
	defer f.Close()
	h, err := wal.ReadHeader(f, size)
	return ApplicationID(h.Log), datadir.WithFile(err, name)
}

// FindForeign returns the path of a manifest that another program wrote in a directory without
// CURRENT, or "". Other LevelDB-style stores use the same file name. An invalid manifest in a
// directory that has only this engine's files is not foreign: a crash left it during the creation
// of a database.
func FindForeign(fsys vfs.FS, dir string) string {
	names, err := fsys.List(dir)
	isForeign := func(base string) bool {
		return !datadir.OwnsName(base) && base != datadir.DiskName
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
