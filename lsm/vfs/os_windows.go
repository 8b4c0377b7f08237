package vfs

import (
	"errors"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"syscall"

	"golang.org/x/sys/windows"

	"kvd/lsm/internal/filelock"
)

// osDir is a directory pinned by OpenDir. Its resolved path stays valid while a file in it is open
// or locked, because Windows then refuses to rename the directory or an ancestor.
type osDir struct {
	file     *os.File
	name     string // cleaned path at the time of OpenDir
	resolved string // absolute, and free of symbolic links
}

// OpenDir implements DirOpener.
func (s osFS) OpenDir(dir string) (FS, io.Closer, error) {
	f, err := s.open(dir, os.O_RDONLY)
	if err != nil {
		return nil, nil, err
	}
	resolved, err := filelock.ResolvedPath(f)
	if err != nil {
		_ = f.Close() // report the first error
		return nil, nil, asPathError("resolve", dir, err)
	}
	return osFS{in: &osDir{f, filepath.Clean(dir), resolved}}, f, nil
}

// path returns the path to pass to the system for name. d may be nil.
func (d *osDir) path(name string) string {
	switch {
	case d == nil:
		return name
	case filepath.Clean(name) == d.name:
		return d.resolved
	case filepath.Dir(name) == d.name:
		return filepath.Join(d.resolved, filepath.Base(name))
	}
	return name
}

// groupAccess returns 0, because Windows has no group permission bits.
func (*osDir) groupAccess() fs.FileMode { return 0 }

// openHandle opens a file or a directory. Unlike os.OpenFile, it shares delete access, without
// which an open file could be neither renamed nor removed.
func (s osFS) openHandle(name string, access, disposition uint32) (windows.Handle, error) {
	path, err := windows.UTF16PtrFromString(s.in.path(name))
	if err != nil {
		return windows.InvalidHandle, asPathError("open", name, err)
	}
	var flags uint32 = windows.FILE_ATTRIBUTE_NORMAL
	if access&windows.GENERIC_WRITE == 0 {
		flags = windows.FILE_FLAG_BACKUP_SEMANTICS // permits a directory
	}
	const share = windows.FILE_SHARE_READ | windows.FILE_SHARE_WRITE | windows.FILE_SHARE_DELETE
	handle, err := windows.CreateFile(path, access, share, nil, disposition, flags, 0)
	return handle, asPathError("open", name, err)
}

func (s osFS) open(name string, flag int) (*os.File, error) {
	var access, disposition uint32 = windows.GENERIC_READ, windows.OPEN_EXISTING
	if flag&os.O_RDWR != 0 {
		access |= windows.GENERIC_WRITE
	}
	if flag&os.O_TRUNC != 0 {
		disposition = windows.CREATE_ALWAYS
	} else if flag&os.O_CREATE != 0 {
		disposition = windows.OPEN_ALWAYS
	}
	handle, err := s.openHandle(name, access, disposition)
	if err != nil {
		return nil, err
	}
	return os.NewFile(uintptr(handle), name), nil
}

// openDirect is an ordinary Open. Only on Linux does it bypass the page cache.
func (s osFS) openDirect(name string) (File, error) { return s.Open(name) }

// Rename requests write-through, which os.Rename does not. Callers must still use SyncDir.
func (s osFS) Rename(oldname, newname string) error {
	from, fromErr := windows.UTF16PtrFromString(s.in.path(oldname))
	to, toErr := windows.UTF16PtrFromString(s.in.path(newname))
	err := errors.Join(fromErr, toErr)
	if err == nil {
		const flags = windows.MOVEFILE_REPLACE_EXISTING | windows.MOVEFILE_WRITE_THROUGH
		err = retryWhileInUse(func() error { return windows.MoveFileEx(from, to, flags) })
	}
	if err != nil {
		return &os.LinkError{Op: "rename", Old: oldname, New: newname, Err: err}
	}
	return nil
}

// Remove uses os.Root, which requests POSIX semantics: the name of an open file is free at once.
// With os.Remove, that depends on the version of Windows.
func (s osFS) Remove(name string) error {
	path := filepath.Clean(s.in.path(name))
	parent, err := os.OpenRoot(filepath.Dir(path))
	if err != nil {
		return portableError(err)
	}
	defer parent.Close()
	err = retryWhileInUse(func() error { return parent.Remove(filepath.Base(path)) })
	if pathErr, ok := errors.AsType[*fs.PathError](err); ok {
		return &fs.PathError{Op: "remove", Path: name, Err: portableError(pathErr.Err)}
	}
	return err
}

func (d *osDir) removeFile(name string) error {
	info, err := os.Lstat(d.path(name))
	if err != nil {
		return portableError(err)
	}
	if !info.Mode().IsRegular() {
		return asPathError("remove", name, errNotRegular)
	}
	return osFS{d}.Remove(name)
}

func (s osFS) Link(oldname, newname string) error { return link(s, oldname, s, newname) }

func link(from osFS, oldname string, to osFS, newname string) error {
	return portableError(os.Link(from.in.path(oldname), to.in.path(newname)))
}

// stat uses a handle, because NTFS updates the attributes in directory entries lazily.
func (s osFS) stat(name string) (info windows.ByHandleFileInformation, err error) {
	handle, err := s.openHandle(name, windows.FILE_READ_ATTRIBUTES, windows.OPEN_EXISTING)
	if err != nil {
		return info, err
	}
	defer windows.CloseHandle(handle)
	err = windows.GetFileInformationByHandle(handle, &info)
	return info, asPathError("stat", name, err)
}

func (s osFS) Size(name string) (int64, error) {
	info, err := s.stat(name)
	if err != nil {
		return 0, err
	}
	if info.FileAttributes&windows.FILE_ATTRIBUTE_DIRECTORY != 0 {
		return 0, asPathError("stat", name, syscall.EISDIR)
	}
	return int64(info.FileSizeHigh)<<32 | int64(info.FileSizeLow), nil
}

// StatInode implements InodeStater. A file index is unique only within a volume, and machines that
// were installed from one image share a volume serial number, so the ID includes the creation time.
func (s osFS) StatInode(name string) (Inode, error) {
	info, err := s.stat(name)
	if err != nil {
		return Inode{}, err
	}
	index := uint64(info.FileIndexHigh)<<32 | uint64(info.FileIndexLow)
	created := uint64(info.CreationTime.Nanoseconds())
	// The multiplier, 2^64 divided by the golden ratio, spreads the index over all bits.
	id := created ^ index*0x9e3779b97f4a7c15 ^ uint64(info.VolumeSerialNumber)<<32
	return Inode{ID: id, Links: int(info.NumberOfLinks)}, nil
}

// Usage implements InodeStater. Both results reflect the user's disk quota, if there is one.
func (s osFS) Usage(dir string) (used, capacity int64, err error) {
	// The name of a network share must end with a separator.
	path, err := windows.UTF16PtrFromString(strings.TrimSuffix(s.in.path(dir), `\`) + `\`)
	var available, total uint64
	if err == nil {
		err = windows.GetDiskFreeSpaceEx(path, &available, &total, nil)
	}
	return int64(total - available), int64(total), asPathError("statfs", dir, err)
}

// SyncDir flushes the directory, which needs the right to add either files or subdirectories to it.
// A process with neither right has created no entry there. That is common for the parent of a data
// directory, so it is not an error.
func (s osFS) SyncDir(dir string) error {
	handle, err := s.openHandle(dir, windows.FILE_WRITE_DATA, windows.OPEN_EXISTING)
	if errors.Is(err, windows.ERROR_ACCESS_DENIED) {
		handle, err = s.openHandle(dir, windows.FILE_APPEND_DATA, windows.OPEN_EXISTING)
	}
	if errors.Is(err, windows.ERROR_ACCESS_DENIED) {
		return nil
	}
	if err != nil {
		return err
	}
	defer windows.CloseHandle(handle)
	return asPathError("sync", dir, windows.FlushFileBuffers(handle))
}

// Sync calls FlushFileBuffers.
func (f *osFile) Sync() error {
	if err := f.file.Sync(); err != nil || !f.checkLinked {
		return portableError(err)
	}
	return asPathError("sync", f.file.Name(), f.control("sync", checkLinked))
}

// checkLinked returns errRemoved if the open file has been unlinked.
func checkLinked(fd int) error {
	var info windows.ByHandleFileInformation
	if err := windows.GetFileInformationByHandle(windows.Handle(fd), &info); err != nil {
		return err
	}
	if info.NumberOfLinks == 0 {
		return errRemoved
	}
	return nil
}

// startWriting and isLastReference are implemented only on Linux; see os_linux.go.
func (*osFile) startWriting(int64, int64) {}

func (*osFile) isLastReference() bool { return false }

// allocate relies on NTFS allocating the clusters of a file that is extended. It does so unless the
// file is sparse or compressed.
func (f *osFile) allocate(size int64) error {
	if current, err := f.Size(); err != nil || current >= size {
		return err
	}
	return f.Truncate(size)
}

// mapFile is unsupported, because a mapping can prevent the truncation or removal of its file.
func mapFile(int, int) ([]byte, error) { return nil, errors.ErrUnsupported }
