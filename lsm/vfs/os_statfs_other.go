//go:build unix && !linux && !darwin && !freebsd

package vfs

import "errors"

// statfs is not implemented on these systems, so [Usage] fails with errors.ErrUnsupported.
func statfs(int, string) (used, capacity int64, err error) { return 0, 0, errors.ErrUnsupported }
