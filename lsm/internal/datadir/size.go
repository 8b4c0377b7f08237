package datadir

import (
	"errors"
	"io/fs"
	"path/filepath"
	"syscall"

	"kvd/lsm/vfs"
)

// TotalBytes returns the combined length of the engine's files in dir. It skips the ballast, and
// files that are deleted or renamed while it runs.
func TotalBytes(fsys vfs.FS, dir string) (total uint64, err error) {
	names, err := fsys.List(dir)
	if err != nil {
		return 0, err
	}

	for _, base := range names {
		isEngineFile := OwnsName(base) || IsRestoreFile(base) || base == DiskName
		if !isEngineFile || base == BallastName {
			continue
		}
		size, err := fsys.Size(filepath.Join(dir, base))
		if err == nil {
			total += uint64(size)
		} else if !errors.Is(err, fs.ErrNotExist) && !errors.Is(err, syscall.EISDIR) {
			return 0, err
		}
	}
	return total, nil
}
