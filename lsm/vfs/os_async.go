package vfs

import (
	"kvd/lsm/internal/uring"
	"kvd/lsm/procs"
)

// TryWriteDurably writes p and makes it durable, but not the earlier writes. It does not block the
// calling thread. If done is false, as it always is without [procs.AllowAsync] and on file systems
// that are not known to honor RWF_DSYNC, the caller must use WriteAt and Sync instead.
func (f *osFile) TryWriteDurably(p []byte, off int64) (done bool, err error) {
	if !procs.BeginAsync() {
		return false, nil
	}
	defer procs.EndAsync()
	return f.writeThroughRing(p, off)
}

// writeThroughRing makes the durable write with io_uring; see package uring. Like Sync, it fails if
// the file has been unlinked meanwhile.
func (f *osFile) writeThroughRing(p []byte, off int64) (done bool, err error) {
	err = f.control("sync", func(fd int) (err error) {
		f.probeDsync.Do(func() { f.honorsDsync = uring.HonorsDsync(fd) })
		if !f.honorsDsync {
			return nil
		}
		done, err = uring.TryWriteDurably(fd, p, off)
		if done && err == nil && f.checkLinked {
			err = checkLinked(fd)
		}
		return err
	})
	return done, asPathError("sync", f.file.Name(), err)
}
