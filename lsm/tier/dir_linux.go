package tier

import (
	"os"

	"golang.org/x/sys/unix"
)

// forget has the system keep nothing in memory of a file that is on the disk. Nobody is to read it
// soon, and it would take the place of what is read all the time.
func dropCache(f *os.File) { _ = unix.Fadvise(int(f.Fd()), 0, 0, unix.FADV_DONTNEED) } // advice

// startWriting has the disk begin to write a part of a file.
func startWriteback(f *os.File, off, n int64) error {
	return syncRange(f, off, n, unix.SYNC_FILE_RANGE_WRITE)
}

// awaitWriting returns when the disk has a part that it was told to write.
func awaitWriteback(f *os.File, off, n int64) error {
	if n == 0 { // it would be all that follows
		return nil
	}
	return syncRange(f, off, n, unix.SYNC_FILE_RANGE_WAIT_BEFORE)
}

// syncRange must not drop an error of the disk: a file tells each of them once, so the sync at the
// end would find nothing wrong.
func syncRange(f *os.File, off, n int64, flags int) error {
	err := unix.SyncFileRange(int(f.Fd()), off, n, flags)
	switch err {
	case unix.ENOSYS, unix.EINVAL, unix.ESPIPE, unix.EPERM:
		return nil // not to be had here: the sync at the end does all of it
	}
	return err
}
