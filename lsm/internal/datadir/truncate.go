package datadir

import (
	"errors"

	"kvd/lsm/vfs"
)

// Truncate shrinks a closed WAL segment or manifest to size bytes. It never extends the file.
func Truncate(fsys vfs.FS, name string, size int64) error {
	current, err := fsys.Size(name)
	if err != nil || current <= size {
		return err
	}
	f, err := fsys.OpenReadWrite(name)
	if err != nil {
		return err
	}
	return errors.Join(f.Truncate(size), f.Close())
}
