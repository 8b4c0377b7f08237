//go:build linux || darwin || freebsd || netbsd || openbsd || dragonfly

package netquic

import (
	"errors"
	"io/fs"
	"os"
	"slices"
	"syscall"
)

// syncDirFlags opens a directory in order to sync it. Unlike Windows, Unix needs only read access.
const syncDirFlags = os.O_RDONLY

// ownedByRoot reports whether root owns the file.
func ownedByRoot(info fs.FileInfo) bool {
	s, ok := info.Sys().(*syscall.Stat_t)
	return ok && s.Uid == 0
}

// isGroupTrusted reports whether the group of a private file may have access to it. That is so if
// this process is in the group, or if root owns the file, since only root can then have chosen it.
func isGroupTrusted(info fs.FileInfo) bool {
	s, ok := info.Sys().(*syscall.Stat_t)
	if !ok {
		return false
	}
	groups, _ := os.Getgroups() // on failure only the effective group counts
	return s.Uid == 0 || slices.Contains(append(groups, os.Getegid()), int(s.Gid))
}

// isWritable reports whether this process may create files in dir.
func isWritable(dir string) bool {
	const write = 2 // W_OK
	return syscall.Access(dir, write) == nil
}

// lockDir serializes processes that create files in dir. If flock fails, for example on a file
// system that does not support it, lockDir succeeds without a lock.
func lockDir(dir string) (unlock func(), err error) {
	d, err := os.Open(dir)
	if err != nil {
		return nil, err
	}
	for errors.Is(syscall.Flock(int(d.Fd()), syscall.LOCK_EX), syscall.EINTR) {
		// A signal has interrupted the wait, so try again.
	}
	return func() { _ = d.Close() }, nil
}
