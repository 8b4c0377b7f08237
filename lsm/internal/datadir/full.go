package datadir

import (
	"errors"
	"fmt"
	"syscall"

	"kvd/lsm/kv"
)

// IsDiskFull reports whether err means that the disk or the quota is full.
func IsDiskFull(err error) bool {
	return errors.Is(err, syscall.ENOSPC) || errors.Is(err, syscall.EDQUOT)
}

// MarkDiskFull makes err match kv.ErrDiskFull if it means that the disk is full.
func MarkDiskFull(err error) error {
	if IsDiskFull(err) && !errors.Is(err, kv.ErrDiskFull) {
		return fmt.Errorf("%w: %w", kv.ErrDiskFull, err)
	}
	return err
}
