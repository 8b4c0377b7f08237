//go:build unix

package tcp

import "syscall"

// maxOpenFiles returns the process's limit of open files, capped at twice maxConnections.
func maxOpenFiles() int {
	var limit syscall.Rlimit
	if syscall.Getrlimit(syscall.RLIMIT_NOFILE, &limit) != nil {
		return 2 * maxConnections
	}
	return int(min(uint64(limit.Cur), 2*maxConnections))
}
