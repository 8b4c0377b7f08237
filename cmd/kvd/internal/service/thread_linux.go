package service

import (
	"io/fs"
	"runtime"
	"syscall"
)

// ThreadAsOwner is like AsOwner for the owner of a file, but affects only the goroutine that runs
// fn. The process must run as root.
func ThreadAsOwner(file fs.FileInfo, fn func() error) error {
	owner, result := file.Sys().(*syscall.Stat_t), make(chan error)
	go func() {
		runtime.LockOSThread() // never unlocked, so the thread and its IDs end with the goroutine
		// The kernel reports no failure of these calls; fn then runs as root.
		_ = syscall.Setfsgid(int(owner.Gid))
		_ = syscall.Setfsuid(int(owner.Uid))
		result <- fn()
	}()
	return <-result
}
