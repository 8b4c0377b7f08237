//go:build unix

package tcp

import "syscall"

// maxOpenFiles is how many this process may have open, connections among them.
func maxOpenFiles() int {
	var limit syscall.Rlimit
	if syscall.Getrlimit(syscall.RLIMIT_NOFILE, &limit) != nil {
		return 2 * maxConnections
	}
	return int(min(uint64(limit.Cur), 2*maxConnections))
}
