package service

import (
	"io/fs"
	"runtime"
	"syscall"

	"golang.org/x/sys/unix"
)

// BelongsToRoot reports whether root owns a file.
func BelongsToRoot(file fs.FileInfo) bool { return file.Sys().(*syscall.Stat_t).Uid == 0 }

// ThreadAsOwner is like AsOwner for the owner of a file, but affects only the goroutine that runs
// fn. The process must run as root. On Linux, the user and group IDs for file access belong to each
// thread, so fn runs on a thread of its own.
func ThreadAsOwner(file fs.FileInfo, fn func() error) error {
	owner := file.Sys().(*syscall.Stat_t)
	result := make(chan error)
	go func() {
		runtime.LockOSThread() // never unlocked, so the thread and its IDs end with the goroutine
		// If these calls fail, fn runs as root.
		_ = unix.Setgroups(groupsOf(int(owner.Uid))) // that of package syscall affects all threads
		_ = syscall.Setfsgid(int(owner.Gid))
		_ = syscall.Setfsuid(int(owner.Uid))
		result <- fn()
	}()
	return <-result
}
