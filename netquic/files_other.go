//go:build !(linux || darwin || freebsd || netbsd || openbsd || dragonfly || windows)

package netquic

import (
	"io/fs"
	"os"
)

// These platforms get no checks of ownership or access, and no lock. files_unix.go describes what
// the functions do elsewhere.

const syncDirFlags = os.O_RDONLY

func ownedByRoot(fs.FileInfo) bool { return false }

func isGroupTrusted(fs.FileInfo) bool { return false }

func isWritable(string) bool { return true }

func lockDir(string) (unlock func(), err error) { return func() {}, nil }
