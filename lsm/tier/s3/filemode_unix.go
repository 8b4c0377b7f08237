//go:build unix

package s3

import (
	"fmt"
	"os"
	"syscall"

	"kvd/lsm/shellword"
)

// checkPrivate refuses a file with keys that other users can access.
func checkPrivate(path string) error {
	info, err := os.Stat(path)
	if err != nil {
		return err
	}
	stat, ok := info.Sys().(*syscall.Stat_t)
	if tooOpen(info.Mode().Perm(), ok && stat.Uid == 0, isOnReadOnlyMount(path)) {
		return fmt.Errorf("credentials file %s is accessible to other users; run chmod 600 %s",
			path, shellword.Quote(path))
	}
	return nil
}

func isOnReadOnlyMount(path string) bool {
	const readOnly = 1 // ST_RDONLY on Linux, MNT_RDONLY on macOS
	var stat syscall.Statfs_t
	return syscall.Statfs(path, &stat) == nil && stat.Flags&readOnly != 0
}
