package vfs

import (
	"errors"
	"io/fs"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"syscall"
)

// OS is the operating system's file system. On Unix, it returns the errors of package os without
// wrapping them. On Windows, it wraps some so that they also match the equivalent Unix error; see
// the package comment. On Linux, File.Sync is fdatasync, which also persists the file size.
// Elsewhere it is os.File.Sync, which on macOS also flushes the drive's cache. On Unix, new
// files are accessible only to their owner; see [DirOpener] for sharing them with a group.
var OS FS = osFS{}

type osFS struct{ in *osDir } // in is the directory pinned by OpenDir; nil for OS

func (s osFS) Create(name string) (File, error) {
	return asFile(s.openFile(name, os.O_RDWR|os.O_CREATE|os.O_TRUNC))
}

// Open keeps the kernel's default read-ahead. Advising random access with posix_fadvise makes
// loading a database five times the size of memory 20% slower, because compaction then waits for
// each read. Random reads avoid read-ahead with TryReadAt instead.
func (s osFS) Open(name string) (File, error) {
	f, err := s.openFile(name, os.O_RDONLY)
	if err != nil {
		return nil, err
	}
	// A directory opens for reading like a file and fails only later, at the first read.
	info, err := f.file.Stat()
	if err != nil {
		_ = f.file.Close()
		return nil, err
	}
	if info.IsDir() {
		_ = f.file.Close()
		return nil, &fs.PathError{Op: "open", Path: name, Err: syscall.EISDIR}
	}
	return f, nil
}

func (s osFS) OpenReadWrite(name string) (File, error) {
	return asFile(s.openFile(name, os.O_RDWR))
}

func (osFS) MkdirAll(dir string) error { return portableError(os.MkdirAll(dir, 0o755)) }

func (s osFS) List(dir string) ([]string, error) {
	d, err := s.openFile(dir, os.O_RDONLY)
	if err != nil {
		return nil, err
	}
	names, err := d.file.Readdirnames(-1)
	if closeErr := d.Close(); err == nil {
		err = closeErr
	}
	if err != nil {
		return nil, err
	}
	slices.Sort(names)
	return names, nil
}

// osFile is an os.File with the methods of File.
type osFile struct {
	file           *os.File
	raw            syscall.RawConn
	checkLinked    bool         // Sync fails if the file has been unlinked
	expectedMisses atomic.Int32 // see tryRead.run; only a hint, so updates may be lost
	lacksNowait    atomic.Bool  // the file does not support RWF_NOWAIT
	probeDsync     sync.Once    // sets honorsDsync
	honorsDsync    bool         // the file system is known to honor RWF_DSYNC; see TryWriteDurably
}

func (s osFS) openFile(name string, flag int) (*osFile, error) {
	f, err := s.open(name, flag)
	if err != nil {
		return nil, err
	}
	raw, err := f.SyscallConn()
	if err != nil {
		_ = f.Close()
		return nil, err
	}
	of := &osFile{file: f, raw: raw}

	// In a pinned directory, such as that of a database, a sync must not report success for a file
	// that another program has removed; see errRemoved.
	if s.in != nil && flag&os.O_RDWR != 0 {
		of.checkLinked = of.control("stat", checkLinked) == nil // some file systems count no links
	}
	return of, nil
}

// asFile converts the result of openFile, so that a nil *osFile does not become a non-nil File.
func asFile(f *osFile, err error) (File, error) {
	if err != nil {
		return nil, err
	}
	return f, nil
}

func (f *osFile) Truncate(size int64) error { return portableError(f.file.Truncate(size)) }

func (f *osFile) ReadAt(p []byte, off int64) (int, error) {
	n, err := f.file.ReadAt(p, off)
	return n, portableError(err)
}

func (f *osFile) WriteAt(p []byte, off int64) (int, error) {
	n, err := f.file.WriteAt(p, off)
	return n, portableError(err)
}

func (f *osFile) Close() error { return f.file.Close() }

// Stat describes the open file. Like Chmod, it is not part of File, because other file systems have
// no owners or modes.
func (f *osFile) Stat() (fs.FileInfo, error) { return f.file.Stat() }

// Chmod durably changes the mode of the open file.
func (f *osFile) Chmod(mode fs.FileMode) error {
	if err := f.file.Chmod(mode); err != nil {
		return err
	}
	return f.file.Sync() // File.Sync does not cover the mode
}

func (f *osFile) Size() (int64, error) {
	info, err := f.file.Stat()
	if err != nil {
		return 0, portableError(err)
	}
	return info.Size(), nil
}

// control runs a system call on the file's descriptor, and retries it on EINTR. It uses the
// RawConn, which holds a reference to the descriptor, so that a concurrent Close cannot let another
// file reuse the number.
func (f *osFile) control(op string, call func(fd int) error) error {
	var callErr error
	err := f.raw.Control(func(fd uintptr) {
		for {
			callErr = call(int(fd))
			if callErr != syscall.EINTR {
				return
			}
		}
	})
	if err != nil { // Control fails only if the file is closed
		return &fs.PathError{Op: op, Path: f.file.Name(), Err: os.ErrClosed}
	}
	return callErr
}

// errRemoved is returned by a sync of an unlinked file, whose data could not be found after a
// restart.
var errRemoved = errors.New("the file was removed while it was in use")

var errNotRegular = errors.New("not a regular file")

// asPathError adds the operation and path to a bare errno, errRemoved or errNotRegular.
func asPathError(op, name string, err error) error {
	if _, ok := err.(syscall.Errno); ok || err == errRemoved || err == errNotRegular {
		return &fs.PathError{Op: op, Path: name, Err: portableError(err)}
	}
	return err
}
