package datadir

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"path/filepath"
	"slices"
	"syscall"

	"kvd/lsm/vfs"
)

// MakeDir durably creates dir and any missing parents. By default, dir is accessible only to its
// owner. If the last argument is not nil, it is an open directory, and dir also gets the group
// permissions of that directory; see vfs.MkdirPrivate.
//
// On failure, MakeDir removes what it created: a failed sync may have lost the directory entry, and
// a later sync covers the entry only if it is created again.
func MakeDir(fsys vfs.FS, dir string, like vfs.FS) error {
	var missing, created []string // missing is ordered deepest first
	for at := dir; ; at = filepath.Dir(at) {
		if _, err := fsys.List(at); !errors.Is(err, fs.ErrNotExist) {
			break // it exists, or MkdirAll will report the error
		}
		missing = append(missing, at)
		if at == filepath.Dir(at) {
			break // on Windows, even the root is missing if there is no such drive
		}
	}

	// Create one level at a time and record only the successes. A name that cannot be created may
	// exist already, for example as a dangling symbolic link.
	err := error(nil)
	for i, at := range slices.Backward(missing) {
		if i == 0 {
			err = vfs.MkdirPrivate(fsys, at, like)
		} else {
			err = fsys.MkdirAll(at)
		}
		if err == nil {
			created = append(created, at)
			continue
		}
		if _, listErr := fsys.List(at); !errors.Is(err, fs.ErrExist) || listErr != nil {
			break
		}
		err = nil // another process created it concurrently
	}

	// A new directory is durable once its parent has been synced.
	if len(missing) == 0 {
		return syncExisting(fsys, dir)
	}
	if err == nil {
		err = fsys.SyncDir(filepath.Dir(dir))
	}
	for i := 1; i < len(missing) && err == nil; i++ {
		err = fsys.SyncDir(filepath.Dir(missing[i]))
	}

	for i := len(created) - 1; i >= 0 && err != nil; i-- {
		_ = fsys.Remove(created[i]) // report the first error
	}
	return err
}

// syncExisting is MakeDir for a directory that exists, but whose entry may be unsynced. If the
// parent is unreadable, as with the mode 0711, an administrator has provided the directory.
func syncExisting(fsys vfs.FS, dir string) error {
	if err := fsys.MkdirAll(dir); err != nil {
		return err
	}
	if err := fsys.SyncDir(filepath.Dir(dir)); !errors.Is(err, fs.ErrPermission) {
		return err
	}
	return nil
}

// AbsPath makes name independent of the working directory. Only vfs.OS has a working directory.
func AbsPath(fsys vfs.FS, name string) (string, error) {
	if fsys != vfs.OS || name == "" {
		return name, nil
	}
	return filepath.Abs(name)
}

// lockedDir is an open data directory and its lock.
type lockedDir struct {
	dir  io.Closer
	lock io.Closer // nil if there is none
}

func (h *lockedDir) Close() error {
	var err error
	if h.lock != nil {
		err = h.lock.Close()
	}
	return errors.Join(err, h.dir.Close())
}

// OpenToWrite locks dir. The returned file system stays bound to the directory even if it is
// renamed. The Closer releases both.
func OpenToWrite(fsys vfs.FS, dir string) (vfs.FS, io.Closer, error) {
	return openDir(fsys, dir, func(fsys vfs.FS) (io.Closer, error) {
		return fsys.Lock(filepath.Join(dir, LockName))
	})
}

// OpenToRead is like OpenToWrite, but changes nothing. It takes the lock only if the lock file
// exists, which it does whenever another process has the database open. It also proceeds without
// the lock if locking would need write permission.
func OpenToRead(fsys vfs.FS, dir string) (vfs.FS, io.Closer, error) {
	return openDir(fsys, dir, func(fsys vfs.FS) (io.Closer, error) {
		name := filepath.Join(dir, LockName)
		if _, err := fsys.Size(name); errors.Is(err, fs.ErrNotExist) {
			return nil, nil
		}
		lock, err := fsys.Lock(name)
		if errors.Is(err, fs.ErrPermission) || errors.Is(err, syscall.EROFS) {
			return nil, nil
		}
		return lock, err
	})
}

func openDir(
	fsys vfs.FS, dir string, takeLock func(vfs.FS) (io.Closer, error),
) (vfs.FS, io.Closer, error) {
	fsys, open, err := vfs.OpenDir(fsys, dir)
	if err != nil {
		return nil, nil, err
	}
	lock, err := takeLock(fsys)
	if err != nil {
		_ = open.Close() // report the first error
		return nil, nil, fmt.Errorf("lock %s: %w", dir, err)
	}
	return fsys, &lockedDir{open, lock}, nil
}

// OpenSized opens a file for reading and returns it with its size.
func OpenSized(fsys vfs.FS, name string) (vfs.File, int64, error) {
	f, err := fsys.Open(name)
	if err != nil {
		return nil, 0, err
	}
	size, err := f.Size()
	if err != nil {
		_ = f.Close() // report the first error
		return nil, 0, err
	}
	return f, size, nil
}
