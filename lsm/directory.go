package lsm

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"path/filepath"
	"slices"
	"sync"
	"syscall"

	"kvd/lsm/vfs"
)

// directory makes the names in a directory durable for those who create and rename files there side
// by side: flushes, compactions, the log, the manifest.
//
// A sync that fails may lose what it was to make durable, and then the next one succeeds without
// it. The one who meets the error is not the only one whose names are lost. So whoever wants names
// to be durable takes a mark before it makes the first of them, and its sync fails when any sync
// has failed since the mark.
type directory struct {
	fs  vfs.FS
	dir string

	mu       sync.Mutex // one sync at a time: none succeeds beside one that fails
	failures uint64
	cause    error // of the last one
}

// makeDir makes a directory and the parents it lacks, durably. The directory is for its owner, and
// for its group as vfs.MkdirPrivate says. When makeDir fails it takes back what it made: a sync
// that failed may have lost the name of the directory, and only if the name is made again does the
// next one cover it.
func makeDir(fsys vfs.FS, dir string, like vfs.FS) error {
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

// fixedName returns a name that leads to the same place after the working directory has changed.
// Only the operating system has one.
func fixedName(fsys vfs.FS, name string) (string, error) {
	if fsys != vfs.OS || name == "" {
		return name, nil
	}
	return filepath.Abs(name)
}

// heldDir is the directory of a database that is in use, and its lock.
type heldDir struct {
	dir  io.Closer
	lock io.Closer // nil if there is none
}

func (h *heldDir) Close() error {
	var err error
	if h.lock != nil {
		err = h.lock.Close()
	}
	return errors.Join(err, h.dir.Close())
}

// openToWrite takes the lock of a directory. The file system that it returns stays there.
func openToWrite(fsys vfs.FS, dir string) (vfs.FS, io.Closer, error) {
	return openDir(fsys, dir, func(fsys vfs.FS) (io.Closer, error) {
		return fsys.Lock(filepath.Join(dir, lockName))
	})
}

// openToRead is openToWrite for a database that is only read. It takes the lock if there is one:
// taking a missing one would make the file, and who has the database open has made it. One that
// cannot be taken without a right to write keeps nobody from reading.
func openToRead(fsys vfs.FS, dir string) (vfs.FS, io.Closer, error) {
	return openDir(fsys, dir, func(fsys vfs.FS) (io.Closer, error) {
		name := filepath.Join(dir, lockName)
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
	return fsys, &heldDir{open, lock}, nil
}

// directoryMark is a moment in the life of a directory.
type directoryMark uint64

var errNamesLost = errors.New("directory sync failed; recently created files may be lost")

func (d *directory) mark() directoryMark {
	d.mu.Lock()
	defer d.mu.Unlock()
	return directoryMark(d.failures)
}

// sync makes every name durable that was made after the mark was taken and before the call. After
// an error those names must be given up.
func (d *directory) sync(since directoryMark) error {
	d.mu.Lock()
	defer d.mu.Unlock()
	if err := d.fs.SyncDir(d.dir); err != nil {
		d.failures++
		d.cause = err
		return err
	}
	if directoryMark(d.failures) != since {
		return fmt.Errorf("%w: %w", errNamesLost, d.cause)
	}
	return nil
}
