package filelock

import (
	"crypto/sha256"
	"fmt"
	"os"

	"golang.org/x/sys/windows"
)

// ErrHeld means that another open file holds a conflicting lock.
const ErrHeld = windows.ERROR_LOCK_VIOLATION

// Shared takes a shared lock.
func Shared(f *os.File) (unlock func(), err error) { return lock(f, false) }

// Exclusive takes an exclusive lock.
func Exclusive(f *os.File) (unlock func(), err error) { return lock(f, true) }

func lock(f *os.File, isExclusive bool) (unlock func(), err error) {
	if info, err := f.Stat(); err == nil && info.IsDir() {
		return lockDir(f, isExclusive)
	}
	var flags uint32 = windows.LOCKFILE_FAIL_IMMEDIATELY
	if isExclusive {
		flags |= windows.LOCKFILE_EXCLUSIVE_LOCK
	}
	// Windows denies other handles access to a locked range, so the locked byte lies beyond any
	// data. All versions must use this offset.
	offset := &windows.Overlapped{OffsetHigh: 1 << 30}
	if err := windows.LockFileEx(windows.Handle(f.Fd()), flags, 0, 1, 0, offset); err != nil {
		return nil, err
	}
	// Closing f is not enough, because Windows may delay releasing the locks of a closed handle.
	return func() { _ = windows.UnlockFileEx(windows.Handle(f.Fd()), 0, 1, 0, offset) }, nil
}

// lockDir represents each kind of lock by a named event, because Windows cannot lock a directory.
// An event exists until its last handle is closed. Every caller creates its own event before it
// looks for the other, so two conflicting callers cannot both succeed. The event of another user
// may be inaccessible, so a directory lock only supplements the lock of a file.
func lockDir(dir *os.File, isExclusive bool) (unlock func(), err error) {
	path, err := ResolvedPath(dir)
	if err != nil {
		return nil, err
	}

	eventName := func(isExclusive bool) *uint16 {
		name := fmt.Sprintf(`Global\kvd-%x-%t`, sha256.Sum256([]byte(path)), isExclusive)
		return windows.StringToUTF16Ptr(name)
	}
	own, err := windows.CreateEvent(nil, 0, 0, eventName(isExclusive))
	if own == 0 {
		return nil, err
	}

	unlock = func() { _ = windows.CloseHandle(own) }
	isHeld := isExclusive && err == windows.ERROR_ALREADY_EXISTS
	other, err := windows.OpenEvent(windows.SYNCHRONIZE, false, eventName(!isExclusive))
	if err == nil {
		_ = windows.CloseHandle(other)
		isHeld = true
	}
	if isHeld {
		unlock()
		return nil, ErrHeld
	}
	return unlock, nil
}

// ResolvedPath returns the absolute path of f, without symbolic links and short names.
func ResolvedPath(f *os.File) (string, error) {
	buf := make([]uint16, windows.MAX_LONG_PATH)
	_, err := windows.GetFinalPathNameByHandle(windows.Handle(f.Fd()), &buf[0], uint32(len(buf)), 0)
	return windows.UTF16ToString(buf), err
}
