//go:build unix && !linux

package offheap

// mapNoReserve is 0 because FreeBSD has no MAP_NORESERVE, and macOS and the other BSDs ignore it.
const mapNoReserve = 0

// adviseHuge does nothing on systems without MADV_HUGEPAGE.
func adviseHuge([]byte, bool) {}
