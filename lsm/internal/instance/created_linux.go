package instance

import (
	"errors"
	"io/fs"
	"time"

	"golang.org/x/sys/unix"
)

// creationTime returns the birth time of a lock file, where the file system records one.
func creationTime(name string) (time.Time, error) {
	var stat unix.Statx_t
	err := unix.Statx(unix.AT_FDCWD, name, 0, unix.STATX_BTIME, &stat)
	isUnsupported := errors.Is(err, unix.ENOSYS) || errors.Is(err, unix.EPERM) // as under seccomp
	if err != nil && !isUnsupported {
		return time.Time{}, &fs.PathError{Op: "statx", Path: name, Err: err}
	}
	if stat.Mask&unix.STATX_BTIME == 0 {
		return modificationTime(name)
	}
	return time.Unix(stat.Btime.Sec, int64(stat.Btime.Nsec)), nil
}
