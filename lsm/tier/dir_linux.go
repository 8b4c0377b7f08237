package tier

import (
	"os"

	"golang.org/x/sys/unix"
)

// dropCache evicts a synced file from the page cache. The file is unlikely to be read soon, and
// would displace hot data.
func dropCache(f *os.File) { _ = unix.Fadvise(int(f.Fd()), 0, 0, unix.FADV_DONTNEED) } // a hint

// startWriteback starts writing a range of a file to disk, without waiting for it.
func startWriteback(f *os.File, off, n int64) error {
	return syncRange(f, off, n, unix.SYNC_FILE_RANGE_WRITE)
}

// awaitWriteback waits for the writeback that startWriteback began on a range.
func awaitWriteback(f *os.File, off, n int64) error {
	if n == 0 { // a length of 0 would mean the rest of the file
		return nil
	}
	return syncRange(f, off, n, unix.SYNC_FILE_RANGE_WAIT_BEFORE)
}

// syncRange calls sync_file_range. It must not drop I/O errors: the kernel reports each writeback
// error only once per open file, so the final sync would succeed.
func syncRange(f *os.File, off, n int64, flags int) error {
	err := unix.SyncFileRange(int(f.Fd()), off, n, flags)
	switch err {
	case unix.ENOSYS, unix.EINVAL, unix.ESPIPE, unix.EPERM:
		return nil // unsupported here; the final sync writes everything
	}
	return err
}
