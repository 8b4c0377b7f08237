//go:build unix && !linux && !darwin && !freebsd

package vfs

import "errors"

func statfs(int, string) (used, capacity int64, err error) { return 0, 0, errors.ErrUnsupported }
