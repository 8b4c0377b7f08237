package filecache

import (
	"os"
	"slices"
	"unsafe"

	"golang.org/x/sys/unix"
)

const canCheckPageCache = true

// isInPageCache reports whether every page of a mapping is in the page cache. It examines the pages
// in groups, so that a file that is mostly on the disk costs little.
func isInPageCache(data []byte) bool {
	var states [2048]byte // the lowest bit is set for a page that is cached
	pageBytes := os.Getpagesize()

	for group := range slices.Chunk(data, len(states)*pageBytes) {
		_, _, errno := unix.Syscall(unix.SYS_MINCORE, uintptr(unsafe.Pointer(&group[0])),
			uintptr(len(group)), uintptr(unsafe.Pointer(&states[0])))
		if errno != 0 {
			return false
		}

		pages := (len(group) + pageBytes - 1) / pageBytes
		if slices.ContainsFunc(states[:pages], func(state byte) bool { return state&1 == 0 }) {
			return false
		}
	}
	return true
}

// dropPageTables removes the pages of a mapping from the process, but not from the page cache.
func dropPageTables(data []byte) {
	_ = unix.Madvise(data, unix.MADV_DONTNEED) // only a hint
}

// adviseRandomAccess turns off readahead for the page faults of a mapping.
func adviseRandomAccess(data []byte) {
	_ = unix.Madvise(data, unix.MADV_RANDOM) // only a hint
}
