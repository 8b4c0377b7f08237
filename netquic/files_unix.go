//go:build linux || darwin || freebsd || netbsd || openbsd || dragonfly

package netquic

import (
	"errors"
	"io/fs"
	"os"
	"slices"
	"syscall"
)

const syncDirFlags = os.O_RDONLY

// ownedByRoot reports whether root owns the file.
func ownedByRoot(info fs.FileInfo) bool {
	s, ok := info.Sys().(*syscall.Stat_t)
	return ok && s.Uid == 0
}

// isGroupTrusted reports whether the group of a private file may have access to it: root has
// chosen the group, or this process is in it.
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

// lockDir serializes processes that create files in dir. It has no effect on a file system that
// does not support flock.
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
