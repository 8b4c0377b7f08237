//go:build unix

package staging

import (
	"io/fs"
	"syscall"
)

// sameOwner reports whether two files have the same user and group.
func sameOwner(a, b fs.FileInfo) bool {
	statA, okA := a.Sys().(*syscall.Stat_t)
	statB, okB := b.Sys().(*syscall.Stat_t)
	return okA && okB && statA.Uid == statB.Uid && statA.Gid == statB.Gid
}
