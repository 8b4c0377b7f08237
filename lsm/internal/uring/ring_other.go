//go:build !linux

package uring

// HonorsDsync returns false, because RWF_DSYNC needs Linux.
func HonorsDsync(fd int) bool { return false }

// TryWriteDurably does nothing, because io_uring needs Linux. done is false, so the caller must
// write and sync in the ordinary way.
func TryWriteDurably(fd int, p []byte, off int64) (done bool, err error) { return false, nil }
