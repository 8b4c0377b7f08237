package vfs

import (
	"errors"
	"io"
	"io/fs"
	"os"
	"sync"

	"kvd/lsm/internal/filelock"
)

// Lock opens or creates the named file and locks it exclusively. It does not need write permission,
// so that a user who may only read the database also detects the lock.
//
// If s is pinned to a directory (s.in), Lock also locks that directory, because operators sometimes
// delete lock files by hand. That is not always possible, so only ErrLocked counts as a failure.
func (s osFS) Lock(name string) (io.Closer, error) {
	f, err := s.open(name, os.O_RDONLY)
	if errors.Is(err, fs.ErrNotExist) {
		f, err = s.open(name, os.O_RDWR|os.O_CREATE)
	}
	if err != nil {
		return nil, err
	}

	l := &lock{file: f}
	err = l.add(f)
	if err == nil && s.in != nil && l.add(s.in.file) == ErrLocked {
		err = ErrLocked
	}
	if err != nil {
		_ = l.Close() // report the first error
		return nil, &fs.PathError{Op: "lock", Path: name, Err: err}
	}
	return l, nil
}

// lock holds the lock of a file, and possibly that of its directory.
type lock struct {
	file    *os.File
	unlocks []func()
}

func (l *lock) add(f *os.File) error {
	unlock, err := filelock.Exclusive(f)
	switch err {
	case nil:
		l.unlocks = append(l.unlocks, sync.OnceFunc(unlock))
	case filelock.ErrHeld:
		return ErrLocked
	}
	return portableError(err)
}

func (l *lock) Close() error {
	for _, unlock := range l.unlocks {
		unlock()
	}
	return l.file.Close()
}
