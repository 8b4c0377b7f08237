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

// MakeDir makes a directory and the parents it lacks, durably. The directory is for its owner, and
// for its group as vfs.MkdirPrivate says. When MakeDir fails it takes back what it made: a sync
// that failed may have lost the name of the directory, and only if the name is made again does the
// next one cover it.
func MakeDir(fsys vfs.FS, dir string, like vfs.FS) error {
	var lacks, made []string // lacks: deepest first
	for at := dir; ; at = filepath.Dir(at) {
		if _, err := fsys.List(at); !errors.Is(err, fs.ErrNotExist) {
			break // there, or for MkdirAll to say what is wrong
		}
		lacks = append(lacks, at)
	}
	// One by one: what cannot be made may be there, as a symbolic link that leads nowhere is.
	err := error(nil)
	for i, at := range slices.Backward(lacks) {
		if i == 0 {
			err = vfs.MkdirPrivate(fsys, at, like)
		} else {
			err = fsys.MkdirAll(at)
		}
		if err == nil {
			made = append(made, at)
			continue
		}
		if _, listErr := fsys.List(at); !errors.Is(err, fs.ErrExist) || listErr != nil {
			break
		}
		err = nil // another process has made it just now
	}
	if len(lacks) == 0 {
		err = fsys.MkdirAll(dir)
	}
	if err == nil {
		err = fsys.SyncDir(filepath.Dir(dir)) // even if it was there: nobody may have done so
	}
	for i := 1; i < len(lacks) && err == nil; i++ {
		err = fsys.SyncDir(filepath.Dir(lacks[i]))
	}
	for i := len(made) - 1; i >= 0 && err != nil; i-- {
		_ = fsys.Remove(made[i]) // the first error is the one to tell
	}
	return err
}

// AbsPath returns a name that leads to the same place after the working directory has changed.
// Only the operating system has one.
func AbsPath(fsys vfs.FS, name string) (string, error) {
	if fsys != vfs.OS || name == "" {
		return name, nil
	}
	return filepath.Abs(name)
}

// lockedDir is the directory of a database that is in use, and its lock.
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

// OpenToWrite takes the lock of a directory. The file system that it returns stays there.
func OpenToWrite(fsys vfs.FS, dir string) (vfs.FS, io.Closer, error) {
	return openDir(fsys, dir, func(fsys vfs.FS) (io.Closer, error) {
		return fsys.Lock(filepath.Join(dir, LockName))
	})
}

// OpenToRead is OpenToWrite for a database that is only read. It takes the lock if there is one:
// taking a missing one would make the file, and who has the database open has made it. One that
// cannot be taken without a right to write keeps nobody from reading.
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
	fsys vfs.FS, dir string, take func(vfs.FS) (io.Closer, error),
) (vfs.FS, io.Closer, error) {
	fsys, open, err := vfs.OpenDir(fsys, dir)
	if err != nil {
		return nil, nil, err
	}
	lock, err := take(fsys)
	if err != nil {
		_ = open.Close() // the first error is the one to tell
		return nil, nil, fmt.Errorf("lock %s: %w", dir, err)
	}
	return fsys, &lockedDir{open, lock}, nil
}
