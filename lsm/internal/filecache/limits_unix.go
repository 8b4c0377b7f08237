//go:build unix

package filecache

import (
	"math"
	"math/bits"
	"sync"
	"syscall"
)

// DefaultLimit returns a quarter of the process's limit on open files. The rest is left for
// sockets, files that are being written, and other databases.
func DefaultLimit() int {
	var limit syscall.Rlimit
	if syscall.Getrlimit(syscall.RLIMIT_NOFILE, &limit) != nil {
		limit.Cur = 1024 // the usual soft limit
	}
	return int(min(max(uint64(limit.Cur)/4, 1), math.MaxInt32))
}

// hasAddressSpace reports whether the address space is practically unlimited. Only then are files
// mapped, because mappings could otherwise take the address space that the heap needs.
var hasAddressSpace = sync.OnceValue(func() bool {
	var limit syscall.Rlimit
	return bits.UintSize == 64 && syscall.Getrlimit(syscall.RLIMIT_AS, &limit) == nil &&
		uint64(limit.Cur) >= 1<<62
})

func unmap(data []byte) {
	_ = syscall.Munmap(data) // fails only for an address that is not mapped
}
