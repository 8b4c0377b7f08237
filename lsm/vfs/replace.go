package vfs

import (
	"errors"
	"io/fs"
	"path/filepath"
)

// ReplaceFile durably sets the contents of the named file, creating it if necessary. After a power
// loss, the file has either its previous state or the new contents. ReplaceFile uses the temporary
// file name+".kvd-new", so calls for the same name must not overlap.
func ReplaceFile(fsys FS, name string, data []byte) error {
	temp := name + ".kvd-new" // the directory may be the user's, with a file name+".new"
	if _, err := WriteAndRename(fsys, temp, name, data); err != nil {
		return err
	}
	return fsys.SyncDir(filepath.Dir(name))
}

// WriteAndRename is [ReplaceFile] for a caller that names the temporary file and syncs the
// directory itself. After an error, tried reports whether the rename was attempted, in which case
// the new contents may be in place.
func WriteAndRename(fsys FS, temp, name string, data []byte) (tried bool, err error) {
	// Do not overwrite temp: a crash during an earlier rename can have left the live file under
	// both names.
	if err := RemoveFile(fsys, temp); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return false, err
	}

	f, err := fsys.Create(temp)
	if err != nil {
		return false, err
	}

	_, err = f.WriteAt(data, 0)
	if err == nil {
		err = f.Sync()
	}
	if closeErr := f.Close(); err == nil {
		err = closeErr
	}
	if err != nil {
		_ = fsys.Remove(temp) // a retried checkpoint must find its directory empty
		return false, err
	}
	return true, fsys.Rename(temp, name)
}
