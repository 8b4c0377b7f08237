package vfs

import (
	"cmp"
	"errors"
	"os"
	"sync"
	"syscall"
	"unsafe"

	"github.com/cespare/xxhash/v2"
	"golang.org/x/sys/unix"
)

// Sync calls fdatasync. Unlike fsync, it does not persist the modification time, which would add a
// journal write to every sync of a file that does not grow.
func (f *osFile) Sync() error {
	sync := unix.Fdatasync
	if f.checkLinked {
		sync = syncLinked
	}
	return asPathError("sync", f.file.Name(), f.control("sync", sync))
}

// syncLinked syncs a file, and then fails if it has been unlinked; see errRemoved.
func syncLinked(fd int) error {
	if err := unix.Fdatasync(fd); err != nil {
		return err
	}
	return checkLinked(fd)
}

// checkLinked returns errRemoved if the open file has been unlinked. It reads only cached
// attributes and never blocks, so it uses a raw system call. Notifying the Go scheduler would cost
// half as much as a fast sync.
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

// SyncDir calls fsync, because the metadata that fdatasync may skip could matter for a directory.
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

// startWriting implements [StartWriting]. It is only a hint, so its error is ignored.
func (f *osFile) startWriting(off, n int64) {
	_ = f.control("sync_file_range", func(fd int) error {
		return unix.SyncFileRange(fd, off, n, unix.SYNC_FILE_RANGE_WRITE)
	})
}

// isLastReference implements [IsLastReference]. It trusts only ext4 and XFS, because network file
// systems may not count hard links.
func (f *osFile) isLastReference() bool {
	var volume unix.Statfs_t
	err := f.control("statfs", func(fd int) error { return unix.Fstatfs(fd, &volume) })
	isLocal := volume.Type == unix.EXT4_SUPER_MAGIC || volume.Type == unix.XFS_SUPER_MAGIC
	return err == nil && isLocal && errors.Is(f.control("statx", checkLinked), errRemoved) &&
		f.control("fcntl", checkOpenOnce) == nil
}

// checkOpenOnce fails if the file may also be open or mapped elsewhere, in any process. The kernel
// grants a write lease only if it is not.
func checkOpenOnce(fd int) error {
	_, err := unix.FcntlInt(uintptr(fd), unix.F_SETLEASE, unix.F_WRLCK)
	if err == nil {
		_, err = unix.FcntlInt(uintptr(fd), unix.F_SETLEASE, unix.F_UNLCK)
	}
	return err
}

// allocate implements [Allocate].
func (f *osFile) allocate(size int64) error {
	err := f.control("fallocate", func(fd int) error {
		if err := unix.Fallocate(fd, 0, 0, size); err != nil {
			return err
		}
		// OpenZFS reports success, but creates a sparse file.
		const blockBytes = 512
		var info unix.Stat_t
		if unix.Fstat(fd, &info) == nil && info.Blocks*blockBytes < size/2 {
			return unix.EOPNOTSUPP
		}
		return nil
	})
	return asPathError("fallocate", f.file.Name(), err)
}

// directFile reads with O_DIRECT, so that its reads reach the disk and not the page cache. Evicting
// the file with posix_fadvise before and after each read would also reach the disk, but would take
// the cached pages away from other readers.
type directFile struct{ *osFile }

func (s osFS) openDirect(name string) (File, error) {
	f, err := s.openFile(name, os.O_RDONLY|unix.O_DIRECT)
	if errors.Is(err, syscall.EINVAL) { // the file system does not support O_DIRECT
		return s.Open(name)
	}
	if err != nil {
		return nil, err
	}
	return directFile{f}, nil
}

// ReadAt turns off O_DIRECT for the file if a direct read is rejected, and completes the read
// through the page cache.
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

// StatInode implements InodeStater. Inode numbers alone are not unique: they are reused, and recur
// in a copy of a whole disk. The ID therefore includes the birth time, which no program can set.
// Without statx, which old kernels lack and seccomp filters may reject, there is no ID.
func (s osFS) StatInode(name string) (Inode, error) {
	var info unix.Statx_t
	err := s.in.at("stat", name, func(dirfd int, base string) error {
		return unix.Statx(dirfd, base, 0, unix.STATX_INO|unix.STATX_NLINK|unix.STATX_BTIME, &info)
	})
	if err == unix.ENOSYS || err == unix.EPERM {
		return s.statLinks(name)
	}
	if err != nil {
		return Inode{}, asPathError("stat", name, err)
	}

	in := Inode{Links: int(info.Nlink)}
	if info.Mask&unix.STATX_BTIME != 0 && info.Btime.Sec > 0 {
		born := uint64(info.Btime.Sec)*1e9 + uint64(info.Btime.Nsec)

		// The odd multiplier spreads the inode number over all 64 bits.
		in.ID = born ^ info.Ino*0x9e3779b97f4a7c15
	}
	if boot := bootID(); boot != 0 { // a device number is unique only on one running machine
		in.Mount = boot ^ unix.Mkdev(info.Dev_major, info.Dev_minor)
	}
	return in, nil
}

// bootID returns a hash of the random ID that the kernel has chosen at its start, or 0.
var bootID = sync.OnceValue(func() uint64 {
	id, err := os.ReadFile("/proc/sys/kernel/random/boot_id")
	if err != nil || len(id) == 0 {
		return 0
	}
	return xxhash.Sum64(id)
})

// statfs implements Usage for the file system of the path base, which is relative to dirfd.
func statfs(dirfd int, base string) (used, capacity int64, err error) {
	// A directory from OpenDir is already open, so its descriptor is used directly. That works even
	// if the process is out of descriptors.
	fd := dirfd
	if dirfd == unix.AT_FDCWD || base != "." {
		if fd, err = unix.Openat(dirfd, base, unix.O_PATH|unix.O_CLOEXEC, 0); err != nil {
			return 0, 0, err
		}
		defer unix.Close(fd)
	}
	var info unix.Statfs_t
	if err := unix.Fstatfs(fd, &info); err != nil {
		return 0, 0, err
	}
	blockBytes := int64(cmp.Or(info.Frsize, info.Bsize)) // the type depends on the architecture
	used = int64(info.Blocks-info.Bfree) * blockBytes
	return used, used + int64(info.Bavail)*blockBytes, nil
}
