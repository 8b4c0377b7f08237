//go:build darwin || freebsd

package vfs

import "golang.org/x/sys/unix"

// statfs implements osFS.Usage for the file system of the path base, which is relative to dirfd. It
// returns bytes. A pinned directory (see [OpenDir]) is passed as its own descriptor and ".".
func statfs(dirfd int, base string) (used, capacity int64, err error) {
	// A pinned directory is already open, so this works even if the process is out of descriptors.
	fd := dirfd
	if dirfd == unix.AT_FDCWD || base != "." {
		if fd, err = unix.Openat(dirfd, base, unix.O_RDONLY|unix.O_CLOEXEC, 0); err != nil {
			return 0, 0, err
		}
		defer unix.Close(fd)
	}
	var info unix.Statfs_t
	if err := unix.Fstatfs(fd, &info); err != nil {
		return 0, 0, err
	}
	// The capacity excludes the free blocks that are reserved for root, as Bavail does. On FreeBSD,
	// Bavail is negative while root uses them.
	used = int64(info.Blocks-info.Bfree) * int64(info.Bsize)
	return used, used + max(int64(info.Bavail), 0)*int64(info.Bsize), nil
}
