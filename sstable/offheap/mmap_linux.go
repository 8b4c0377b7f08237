package offheap

import "golang.org/x/sys/unix"

// mapNoReserve lets a mapping succeed even if there is no swap space for all of its pages.
const mapNoReserve = unix.MAP_NORESERVE

// adviseHuge requests transparent huge pages, which reduce TLB misses and page faults. The request
// is only a hint, so errors are ignored.
func adviseHuge(mem []byte) { _ = unix.Madvise(mem, unix.MADV_HUGEPAGE) }
