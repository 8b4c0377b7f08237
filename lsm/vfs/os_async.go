package vfs

import (
	"kvd/lsm/internal/uring"
	"kvd/lsm/procs"
)

// TryWriteDurably writes p and makes it durable, but not the earlier writes. It does not block the
// calling thread. If done is false, as it always is without [procs.AllowAsync], the caller must use
// WriteAt and Sync instead.
func (f *osFile) TryWriteDurably(p []byte, off int64) (done bool, err error) {
	if !procs.BeginAsync() {
		return false, nil
	}
	defer procs.EndAsync()
	err = f.control("sync", func(fd int) (err error) {
		if done, err = uring.TryWriteDurably(fd, p, off); done && err == nil && f.checkLinked {
			err = checkLinked(fd)
		}
		return err
	})
	return done, asPathError("sync", f.file.Name(), err)
}
