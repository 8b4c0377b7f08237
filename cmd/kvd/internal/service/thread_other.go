//go:build !linux

package service

import "io/fs"

// BelongsToRoot reports true, because ThreadAsOwner cannot act as another user.
func BelongsToRoot(fs.FileInfo) bool { return true }

// ThreadAsOwner calls fn. Only Linux has user IDs for each thread.
func ThreadAsOwner(_ fs.FileInfo, fn func() error) error { return fn() }
