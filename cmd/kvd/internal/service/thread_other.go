//go:build !linux

package service

import "io/fs"

// ThreadAsOwner calls fn. Only Linux has user IDs for each thread.
func ThreadAsOwner(_ fs.FileInfo, fn func() error) error { return fn() }
