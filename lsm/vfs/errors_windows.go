package vfs

import (
	"errors"
	"io/fs"
	"os"
	"syscall"
	"time"

	"golang.org/x/sys/windows"
)

// unixErrors maps the Windows error codes that callers act on to their Unix equivalents. Package
// syscall defines the latter on Windows too, but no system call returns them.
var unixErrors = map[syscall.Errno]error{
	windows.ERROR_INVALID_HANDLE:        os.ErrClosed,
	windows.ERROR_DISK_FULL:             syscall.ENOSPC,
	windows.ERROR_HANDLE_DISK_FULL:      syscall.ENOSPC,
	windows.ERROR_DISK_QUOTA_EXCEEDED:   syscall.EDQUOT,
	windows.ERROR_WRITE_PROTECT:         syscall.EROFS,
	windows.ERROR_NOT_SAME_DEVICE:       syscall.EXDEV,
	windows.ERROR_TOO_MANY_LINKS:        syscall.EMLINK,
	windows.ERROR_INVALID_FUNCTION:      syscall.ENOTSUP,
	windows.ERROR_INVALID_PARAMETER:     syscall.EINVAL,
	windows.ERROR_SHARING_VIOLATION:     syscall.EACCES,
	windows.ERROR_LOCK_VIOLATION:        syscall.EACCES,
	windows.ERROR_TOO_MANY_OPEN_FILES:   syscall.EMFILE,
	windows.ERROR_NOT_ENOUGH_MEMORY:     syscall.ENOMEM,
	windows.ERROR_NO_SYSTEM_RESOURCES:   syscall.ENOMEM,
	windows.ERROR_CRC:                   syscall.EIO,
	windows.ERROR_SECTOR_NOT_FOUND:      syscall.EIO,
	windows.ERROR_READ_FAULT:            syscall.EIO,
	windows.ERROR_IO_DEVICE:             syscall.EIO,
	windows.ERROR_DEVICE_HARDWARE_ERROR: syscall.EIO,
	windows.ERROR_FILE_CORRUPT:          syscall.EIO,
}

// translatedError is a Windows error that also matches its Unix equivalent.
type translatedError struct {
	error
	equivalent error
}

func (e translatedError) Unwrap() []error { return []error{e.error, e.equivalent} }

// portableError makes err match its entry in unixErrors. It returns other errors unchanged.
func portableError(err error) error {
	code, _ := errors.AsType[syscall.Errno](err)
	if equivalent, ok := unixErrors[code]; ok {
		return translatedError{err, equivalent}
	}
	return err
}

// retryWhileInUse repeats call for about a second while its error may mean that a file is open
// elsewhere. Virus scanners and indexers briefly open new files without sharing them. portableError
// maps a sharing violation to EACCES, which matches fs.ErrPermission.
func retryWhileInUse(call func() error) error {
	for delay := time.Millisecond; ; delay *= 2 {
		err := portableError(call())
		if !errors.Is(err, fs.ErrPermission) || delay > time.Second {
			return err
		}
		time.Sleep(delay)
	}
}
