package vfs

import (
	"errors"
	"os"
	"syscall"
	"unsafe"

	"golang.org/x/sys/unix"
)

// Sync is fdatasync. It leaves out the modification time, which would cost one more write to the
// journal of the file system for every sync of a file that does not grow.
func (f *osFile) Sync() error {
	sync := unix.Fdatasync
	if f.checkLinked {
		sync = syncLinked
	}
	return asPathError("sync", f.file.Name(), f.control("sync", sync))
}

func syncLinked(fd int) error {
	if err := unix.Fdatasync(fd); err != nil {
		return err
	}
	return checkLinked(fd)
}

// hasName fails if the open file has been removed. It asks for what the system has in memory, which
// never blocks, so Go's scheduler need not be told: that took half as long as a fast sync.
func checkLinked(fd int) error {
	var info unix.Statx_t
	var noName byte
	_, _, errno := syscall.RawSyscall6(unix.SYS_STATX, uintptr(fd),
		uintptr(unsafe.Pointer(&noName)), unix.AT_EMPTY_PATH|unix.AT_STATX_DONT_SYNC,
		unix.STATX_NLINK, uintptr(unsafe.Pointer(&info)), 0)
	if errno != 0 {
		return errno
	}
	if info.Nlink == 0 {
		return errRemoved
	}
	return nil
}

// SyncDir is fsync: to leave anything out would have to be right for directories too.
func (s osFS) SyncDir(dir string) error {
	f, err := s.openFile(dir, os.O_RDONLY)
	if err != nil {
		return err
	}
	err = asPathError("sync", dir, f.control("sync", unix.Fsync))
	if closeErr := f.Close(); err == nil {
		err = closeErr
	}
	return err
}

// StartWriting asks the operating system to start writing back n bytes at off. It is only a hint
// and guarantees nothing. A later Sync reports any write error.
func StartWriting(f File, off, n int64) {
	if f, ok := f.(*osFile); ok {
		_ = f.control("sync_file_range", func(fd int) error {
			return unix.SyncFileRange(fd, off, n, unix.SYNC_FILE_RANGE_WRITE)
		})
	}
}

// mediumFile reads by O_DIRECT. To drop the file from the cache before and after each read instead
// (posix_fadvise) would take it from those who use it.
type directFile struct{ *osFile }

func (s osFS) openDirect(name string) (File, error) {
	f, err := s.openFile(name, os.O_RDONLY|unix.O_DIRECT)
	if errors.Is(err, syscall.EINVAL) { // not on this file system
		return s.Open(name)
	}
	if err != nil {
		return nil, err
	}
	return directFile{f}, nil
}

// ReadAt does without O_DIRECT from where that is refused.
func (f directFile) ReadAt(p []byte, off int64) (int, error) {
	n, err := f.osFile.ReadAt(p, off)
	if !errors.Is(err, syscall.EINVAL) {
		return n, err
	}
	err = f.control("fcntl", func(fd int) error {
		_, err := unix.FcntlInt(uintptr(fd), unix.F_SETFL, 0)
		return err
	})
	if err != nil {
		return n, err
	}
	more, err := f.osFile.ReadAt(p[n:], off+int64(n))
	return n + more, err
}

// StatInode implements InodeStater. The number of an inode is used again, also by the copy of a
// whole disk; with the moment of its birth, which no program can set, it is not.
func (s osFS) StatInode(name string) (Inode, error) {
	var info unix.Statx_t
	err := s.in.at("stat", name, func(dirfd int, base string) error {
		return unix.Statx(dirfd, base, 0, unix.STATX_INO|unix.STATX_NLINK|unix.STATX_BTIME, &info)
	})
	if err != nil {
		return Inode{}, asPathError("stat", name, err)
	}
	in := Inode{Links: int(info.Nlink)}
	if info.Mask&unix.STATX_BTIME != 0 && info.Btime.Sec > 0 {
		born := uint64(info.Btime.Sec)*1e9 + uint64(info.Btime.Nsec)
		in.ID = born ^ info.Ino*0x9e3779b97f4a7c15
	}
	return in, nil
}

func statfs(dirfd int, base string) (used, capacity int64, err error) {
	fd, err := unix.Openat(dirfd, base, unix.O_PATH|unix.O_CLOEXEC, 0)
	if err != nil {
		return 0, 0, err
	}
	defer unix.Close(fd)
	var info unix.Statfs_t
	if err := unix.Fstatfs(fd, &info); err != nil {
		return 0, 0, err
	}
	used = int64(info.Blocks-info.Bfree) * info.Bsize
	return used, used + int64(info.Bavail)*info.Bsize, nil
}
