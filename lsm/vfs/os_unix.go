//go:build unix

package vfs

import (
	"errors"
	"io"
	"io/fs"
	"os"
	"syscall"

	"golang.org/x/sys/unix"
)

// This file has the methods of [OS] that all Unix systems share. If s.in is set, the file system is
// pinned to a directory (see [OpenDir]), and names are resolved through that directory's descriptor
// (os_dir_unix.go). Otherwise the methods use package os, or osDir.at, which accepts a nil
// receiver.

func (s osFS) open(name string, flag int) (*os.File, error) {
	if s.in != nil {
		return s.in.open(name, flag)
	}
	return os.OpenFile(name, flag, 0o600)
}

func (s osFS) Rename(oldname, newname string) error {
	if s.in != nil {
		return s.in.rename(oldname, newname)
	}
	return os.Rename(oldname, newname)
}

func (s osFS) Remove(name string) error {
	if s.in != nil {
		return s.in.remove(name)
	}
	return os.Remove(name)
}

func (s osFS) Link(oldname, newname string) error {
	if s.in != nil {
		return link(s, oldname, s, newname)
	}
	return os.Link(oldname, newname)
}

func (s osFS) Size(name string) (int64, error) {
	if s.in != nil {
		return s.in.size(name)
	}
	info, err := os.Stat(name)
	if err != nil {
		return 0, err
	}
	if info.IsDir() {
		return 0, &fs.PathError{Op: "stat", Path: name, Err: syscall.EISDIR}
	}
	return info.Size(), nil
}

// Lock uses flock, which belongs to the open file rather than the process. A second Lock in the
// same process therefore fails like one in another process, and the kernel releases the lock
// however the process ends. Lock does not need write permission, so that a user who may only read
// the database also detects the lock.
//
// If s is pinned to a directory, Lock also locks that directory where possible, because operators
// sometimes delete lock files by hand.
func (s osFS) Lock(name string) (io.Closer, error) {
	f, denied := s.openFile(name, os.O_RDWR|os.O_CREATE)
	if errors.Is(denied, fs.ErrPermission) || errors.Is(denied, syscall.EROFS) {
		f, _ = s.openFile(name, os.O_RDONLY)
	}
	if f == nil {
		return nil, denied
	}

	err := f.flock(unix.LOCK_EX | unix.LOCK_NB)
	if err == nil && s.in != nil && s.in.flock(unix.LOCK_EX|unix.LOCK_NB) == unix.EWOULDBLOCK {
		err = unix.EWOULDBLOCK
	}
	if err == nil {
		return lock{f, s.in}, nil
	}

	_ = f.file.Close()
	if err == unix.EWOULDBLOCK {
		err = ErrLocked
	} else if denied != nil { // NFS needs write access for an exclusive lock
		return nil, denied
	}
	return nil, &fs.PathError{Op: "lock", Path: name, Err: err}
}

// lock holds an flock on the file f, and on the directory in unless that is nil.
type lock struct {
	f  *osFile
	in *osDir
}

// Close unlocks explicitly before it closes the file. A child process that is being forked shares
// the open file, and would keep the lock until it calls exec.
func (l lock) Close() error {
	if l.in != nil {
		_ = l.in.flock(unix.LOCK_UN) // fails if the directory could not be locked
	}
	err := l.f.flock(unix.LOCK_UN)
	if closeErr := l.f.file.Close(); err == nil {
		err = closeErr
	}
	return err
}

func (f *osFile) flock(how int) error {
	return f.control("flock", func(fd int) error { return unix.Flock(fd, how) })
}

// statLinks is StatInode without an ID.
func (s osFS) statLinks(name string) (Inode, error) {
	var info unix.Stat_t
	err := s.in.at("stat", name, func(dirfd int, base string) error {
		return unix.Fstatat(dirfd, base, &info, 0)
	})
	return Inode{Links: int(info.Nlink)}, asPathError("stat", name, err)
}

// Usage implements InodeStater. Blocks reserved for root count as neither used nor available, so
// capacity excludes them.
func (s osFS) Usage(dir string) (used, capacity int64, err error) {
	err = s.in.at("statfs", dir, func(dirfd int, base string) error {
		used, capacity, err = statfs(dirfd, base)
		return err
	})
	return used, capacity, asPathError("statfs", dir, err)
}

func mapFile(fd, size int) ([]byte, error) {
	return syscall.Mmap(fd, 0, size, syscall.PROT_READ, syscall.MAP_SHARED)
}

// portableError returns err, because [FS] is specified in terms of the error numbers of Unix.
func portableError(err error) error { return err }
