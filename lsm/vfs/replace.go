package vfs

import (
	"errors"
	"path/filepath"
)

// ReplaceFile durably sets the contents of the named file, creating it if necessary. After a power
// loss, the file has either its previous state or the new contents. ReplaceFile uses the temporary
// file name+".kvd-new", so calls for the same name must not overlap.
func ReplaceFile(fsys FS, name string, data []byte) error {
	temp := name + ".kvd-new" // the directory may be the user's, with a file name+".new"
	f, err := fsys.Create(temp)
	if err != nil {
		return err
	}
	_, err = f.WriteAt(data, 0)
	if err = errors.Join(err, f.Sync(), f.Close()); err != nil {
		return err
	}
	if err := fsys.Rename(temp, name); err != nil {
		return err
	}
	return fsys.SyncDir(filepath.Dir(name))
}
