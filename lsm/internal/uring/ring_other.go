//go:build !linux

package uring

// TryWriteDurably does nothing, because io_uring needs Linux.
func TryWriteDurably(fd int, p []byte, off int64) (done bool, err error) { return false, nil }
