//go:build !linux

package offheap

// adviseHuge does nothing on systems without MADV_HUGEPAGE.
func adviseHuge([]byte) {}
