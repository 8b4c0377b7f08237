//go:build unix

package vfs

import (
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"syscall"

	"golang.org/x/sys/unix"
)

// osDir is a directory pinned by OpenDir, so that it stays usable if it is renamed or the process
// changes its working directory. The directory and its direct children are resolved through its
// descriptor. All other paths are resolved as usual.
type osDir struct {
	*osFile
	name string // cleaned path at the time of OpenDir
}

// OpenDir implements DirOpener.
func (s osFS) OpenDir(dir string) (FS, io.Closer, error) {
	f, err := s.openFile(dir, os.O_RDONLY|syscall.O_DIRECTORY)
	if err != nil {
		return nil, nil, err
	}
	return osFS{in: &osDir{f, filepath.Clean(dir)}}, f, nil
}

// at runs a system call of the *at family, with the directory descriptor and the relative path that
// resolve name. If d is nil or name is not in d, it passes AT_FDCWD and name.
func (d *osDir) at(op, name string, call func(dirfd int, name string) error) error {
	base := ""
	if d != nil && filepath.Clean(name) == d.name {
		base = "."
	} else if d != nil && filepath.Dir(name) == d.name {
		base = filepath.Base(name)
	}
	if base != "" {
		return d.control(op, func(fd int) error { return call(fd, base) })
	}
	for {
		if err := call(unix.AT_FDCWD, name); err != unix.EINTR {
			return err
		}
	}
}

// groupAccess returns the group permission bits of the directory, or 0 if they are unknown.
func (d *osDir) groupAccess() fs.FileMode {
	var info unix.Stat_t
	if d == nil || d.control("stat", func(fd int) error { return unix.Fstat(fd, &info) }) != nil {
		return 0
	}
	return fs.FileMode(info.Mode) & 0o070
}

// open opens a file. A new file is accessible to its owner, and to the group as far as the
// directory is, so that sharing a directory also shares the files in it.
func (d *osDir) open(name string, flag int) (*os.File, error) {
	var perm fs.FileMode
	if flag&os.O_CREATE != 0 {
		perm = 0o600 | d.groupAccess()&0o060
	}
	var file *os.File
	err := d.at("open", name, func(dirfd int, base string) error {
		fd, err := unix.Openat(dirfd, base, flag|unix.O_CLOEXEC, uint32(perm.Perm()))
		if err == nil {
			file = os.NewFile(uintptr(fd), name)
		}
		return err
	})
	return file, asPathError("open", name, err)
}

func (d *osDir) size(name string) (int64, error) {
	var info unix.Stat_t
	err := d.at("stat", name, func(dirfd int, base string) error {
		return unix.Fstatat(dirfd, base, &info, 0)
	})
	if err == nil && isDir(&info) {
		err = syscall.EISDIR
	}
	if err != nil {
		return 0, asPathError("stat", name, err)
	}
	return info.Size, nil
}

// remove removes a file or an empty directory, like os.Remove.
func (d *osDir) remove(name string) error {
	return asPathError("remove", name, d.at("remove", name, func(dirfd int, base string) error {
		err := unix.Unlinkat(dirfd, base, 0)
		if err != unix.EISDIR && err != unix.EPERM { // a directory: EISDIR on Linux, else EPERM
			return err
		}
		if dirErr := unix.Unlinkat(dirfd, base, unix.AT_REMOVEDIR); dirErr != unix.ENOTDIR {
			err = dirErr
		}
		return err
	}))
}

// removeFile is like remove, but refuses anything other than a regular file.
func (d *osDir) removeFile(name string) error {
	return asPathError("remove", name, d.at("remove", name, func(dirfd int, base string) error {
		var info unix.Stat_t
		if err := unix.Fstatat(dirfd, base, &info, unix.AT_SYMLINK_NOFOLLOW); err != nil {
			return err
		}
		if info.Mode&unix.S_IFMT != unix.S_IFREG {
			return errNotRegular
		}
		return unix.Unlinkat(dirfd, base, 0)
	}))
}

func isDir(info *unix.Stat_t) bool { return info.Mode&unix.S_IFMT == unix.S_IFDIR }

// rename refuses to replace a directory, like os.Rename.
func (d *osDir) rename(oldname, newname string) error {
	return bothAt("rename", d, oldname, d, newname,
		func(a int, oldname string, b int, newname string) error {
			var info unix.Stat_t
			err := unix.Fstatat(b, newname, &info, unix.AT_SYMLINK_NOFOLLOW)
			if err != nil || !isDir(&info) {
				return unix.Renameat(a, oldname, b, newname)
			}
			if err := unix.Fstatat(a, oldname, &info, unix.AT_SYMLINK_NOFOLLOW); err != nil {
				return err
			}
			return syscall.EEXIST
		})
}

func link(from osFS, oldname string, to osFS, newname string) error {
	return bothAt("link", from.in, oldname, to.in, newname,
		func(a int, oldname string, b int, newname string) error {
			return unix.Linkat(a, oldname, b, newname, 0)
		})
}

// bothAt is osDir.at for a system call that takes two paths. In this file, a and b are the
// directory descriptors of the old and the new path.
func bothAt(op string, from *osDir, oldname string, to *osDir, newname string,
	call func(olddirfd int, oldname string, newdirfd int, newname string) error) error {
	err := from.at(op, oldname, func(a int, oldbase string) error {
		return to.at(op, newname, func(b int, newbase string) error {
			return call(a, oldbase, b, newbase)
		})
	})
	if errno, ok := err.(syscall.Errno); ok {
		return &os.LinkError{Op: op, Old: oldname, New: newname, Err: errno}
	}
	return err
}
