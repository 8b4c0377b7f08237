package offheap

import "golang.org/x/sys/unix"

// adviseHuge requests transparent huge pages, which reduce TLB misses and page faults. The request
// is only a hint, so errors are ignored.
func adviseHuge(mem []byte) { _ = unix.Madvise(mem, unix.MADV_HUGEPAGE) }
