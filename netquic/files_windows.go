package netquic

import (
	"errors"
	"io/fs"
	"os"
	"path/filepath"

	"golang.org/x/sys/windows"
)

// syncDirFlags opens a directory with write access, which Windows requires for a sync.
const syncDirFlags = os.O_WRONLY | windows.O_FILE_FLAG_BACKUP_SEMANTICS

// Windows has no Unix owners and modes, so the next three functions check nothing. files_unix.go
// describes what they do elsewhere.

func ownedByRoot(fs.FileInfo) bool { return false }

func isGroupTrusted(fs.FileInfo) bool { return false }

func isWritable(string) bool { return true }

// lockDir serializes processes that create files in dir. Windows cannot lock a directory, so it
// locks a file in it. A process that may not create that file needs no lock.
func lockDir(dir string) (unlock func(), err error) {
	f, err := os.OpenFile(filepath.Join(dir, ".lock"), os.O_RDWR|os.O_CREATE, 0o600)
	if errors.Is(err, fs.ErrPermission) {
		return func() {}, nil
	}
	if err != nil {
		return nil, err
	}
	_ = windows.LockFileEx(windows.Handle(f.Fd()), windows.LOCKFILE_EXCLUSIVE_LOCK, 0, 1, 0,
		new(windows.Overlapped)) // the file system may not support locks
	return func() { _ = f.Close() }, nil
}
