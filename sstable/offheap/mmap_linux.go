package offheap

import "golang.org/x/sys/unix"

// mapNoReserve lets a mapping succeed even if there is no swap space for all of its pages.
const mapNoReserve = unix.MAP_NORESERVE

// adviseHuge requests or declines transparent huge pages, which reduce TLB misses and page faults.
// The request is only a hint, so errors are ignored.
func adviseHuge(mem []byte, isWanted bool) {
	advice := unix.MADV_NOHUGEPAGE
	if isWanted {
		advice = unix.MADV_HUGEPAGE
	}
	_ = unix.Madvise(mem, advice)
}
