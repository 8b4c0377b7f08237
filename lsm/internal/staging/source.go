package staging

import (
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"syscall"

	"kvd/lsm/vfs"
	"kvd/sstable"
)

// source is a file of the caller. Its path may come to refer to another file at any time, so its
// contents are accessed through the handle that was inspected. If that handle was closed to save
// descriptors, the table's UID identifies the file.
type source struct {
	fs   vfs.FS
	path string

	handle   vfs.File
	writable bool        // handle is open for writing
	lock     io.Closer   // so that no other ingestion takes the same file
	inode    vfs.Inode   // when it was opened
	info     fs.FileInfo // nil if the file system has no owners and modes
	uid      uint64      // of the table
}

// ownedFile is a vfs.File that has an owner and a mode.
type ownedFile interface {
	Stat() (fs.FileInfo, error)
	Chmod(fs.FileMode) error
}

// open opens and locks the file, and reads the table in it. The caller calls close in any case.
func (c *source) open() (*sstable.External, error) {
	if c.fs == vfs.OS { // a hard link to a symbolic link would not contain the data
		if info, err := os.Lstat(c.path); err == nil && !info.Mode().IsRegular() {
			return nil, errors.New("not a regular file")
		}
	}

	handle, err := c.fs.OpenReadWrite(c.path) // first, because Lock creates missing files
	c.writable = err == nil
	if errors.Is(err, fs.ErrPermission) || errors.Is(err, syscall.EROFS) {
		handle, err = c.fs.Open(c.path)
	}
	if err != nil {
		return nil, err
	}

	c.handle = handle
	lock, err := c.fs.Lock(c.path)
	if errors.Is(err, vfs.ErrLocked) {
		return nil, fmt.Errorf("listed twice, or in use by another ingestion: %w", vfs.ErrLocked)
	}

	// The lock only detects misuse, and the file may be on a file system that has no locks.
	if err != nil && !errors.Is(err, errors.ErrUnsupported) && !errors.Is(err, syscall.ENOLCK) {
		return nil, err
	}

	c.lock = lock
	c.inode, err = vfs.StatInode(c.fs, c.path)
	if err != nil {
		return nil, err
	}

	if owned, ok := handle.(ownedFile); ok {
		c.info, err = owned.Stat()
		if err != nil {
			return nil, err
		}
	}

	size, err := handle.Size()
	if err != nil {
		return nil, err
	}

	table, err := sstable.ReadExternal(handle, size)
	if err == nil {
		c.uid = table.Meta().UID
	}
	return table, err
}

// isAtPath reports whether the path is known to still refer to the file, which must not be stamped.
func (c *source) isAtPath() bool {
	if c.fs == vfs.OS {
		info, err := os.Lstat(c.path)
		if isSame := err == nil && os.SameFile(info, c.info); !isSame || c.handle != nil {
			return isSame
		}
	} else if c.inode.ID != 0 {
		now, err := vfs.StatInode(c.fs, c.path)
		return err == nil && now.ID == c.inode.ID
	}

	in, err := c.fs.Open(c.path) // the inode of a closed file may have been reused
	if err != nil {
		return false
	}
	defer in.Close()

	size, err := in.Size()
	if err != nil {
		return false
	}
	id, err := sstable.ReadID(in, size)
	return err == nil && id == sstable.ID{UID: c.uid}
}

// reopen opens and locks the file again if it has been closed. It must still hold the same table.
func (c *source) reopen() error {
	if c.handle != nil {
		return nil
	}
	uid := c.uid
	_, err := c.open()
	if err == nil && c.uid != uid {
		c.uid = uid
		err = errors.New("the file was replaced during the ingestion")
	}
	return err
}

func (c *source) close() {
	if c.lock != nil {
		_ = c.lock.Close() // nothing was written through it
	}
	if c.handle != nil {
		_ = c.handle.Close() // all writes through it were synced
	}
	c.lock = nil
	c.handle = nil
}

// unwrap returns the file that f observes, which may have more methods, or else f.
func unwrap(f vfs.File) vfs.File {
	if watched, ok := f.(interface{ Unwrap() vfs.File }); ok {
		return watched.Unwrap()
	}
	return f
}
