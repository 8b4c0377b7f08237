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

// source is a table file that the caller has passed for ingestion; see [Set]. Its path may come to
// refer to another file at any time, so its contents are accessed through the handle that was
// inspected. If that handle was closed to save descriptors, the table's UID, a random number in its
// footer, identifies the file.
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
func (s *source) open() (*sstable.External, error) {
	if s.fs == vfs.OS { // a hard link to a symbolic link would not contain the data
		if info, err := os.Lstat(s.path); err == nil && !info.Mode().IsRegular() {
			return nil, errors.New("not a regular file")
		}
	}

	handle, err := s.fs.OpenReadWrite(s.path) // first, because Lock creates missing files
	s.writable = err == nil
	if errors.Is(err, fs.ErrPermission) || errors.Is(err, syscall.EROFS) {
		handle, err = s.fs.Open(s.path)
	}
	if err != nil {
		return nil, err
	}

	s.handle = handle
	lock, err := s.fs.Lock(s.path)
	if errors.Is(err, vfs.ErrLocked) {
		return nil, fmt.Errorf("listed twice, or in use by another ingestion: %w", vfs.ErrLocked)
	}

	// The lock only detects misuse, and the file may be on a file system that has no locks.
	if err != nil && !errors.Is(err, errors.ErrUnsupported) && !errors.Is(err, syscall.ENOLCK) {
		return nil, err
	}

	s.lock = lock
	s.inode, err = vfs.StatInode(s.fs, s.path)
	if err != nil {
		return nil, err
	}

	if owned, ok := handle.(ownedFile); ok {
		s.info, err = owned.Stat()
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
		s.uid = table.Meta().UID
	}
	return table, err
}

// isAtPath reports whether the path is known to still refer to the file. It must be called before
// [Set.Stamp] has changed the ID in the file's footer.
//
// The inode number decides where that is reliable. Otherwise the UID of the table does.
func (s *source) isAtPath() bool {
	if s.fs == vfs.OS {
		info, err := os.Lstat(s.path)
		isSame := err == nil && os.SameFile(info, s.info)
		if !isSame || s.handle != nil { // the inode of an open file cannot have been reused
			return isSame
		}
	} else if s.inode.ID != 0 {
		now, err := vfs.StatInode(s.fs, s.path)
		return err == nil && now.ID == s.inode.ID
	}

	in, err := s.fs.Open(s.path) // the inode of a closed file may have been reused
	if err != nil {
		return false
	}
	defer in.Close()

	size, err := in.Size()
	if err != nil {
		return false
	}
	id, err := sstable.ReadID(in, size)
	return err == nil && id == sstable.ID{UID: s.uid}
}

// reopen opens and locks the file again if it has been closed. It must still hold the same table.
func (s *source) reopen() error {
	if s.handle != nil {
		return nil
	}
	uid := s.uid
	_, err := s.open()
	if err == nil && s.uid != uid {
		s.uid = uid
		err = errors.New("the file was replaced during the ingestion")
	}
	return err
}

func (s *source) close() {
	if s.lock != nil {
		_ = s.lock.Close() // nothing was written through it
	}
	if s.handle != nil {
		_ = s.handle.Close() // all writes through it were synced
	}
	s.lock = nil
	s.handle = nil
}

// unwrap returns the file that f observes, which may have more methods, or else f.
func unwrap(f vfs.File) vfs.File {
	if watched, ok := f.(interface{ Unwrap() vfs.File }); ok {
		return watched.Unwrap()
	}
	return f
}
