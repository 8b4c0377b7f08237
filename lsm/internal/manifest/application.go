package manifest

import (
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
