//go:build !linux

package filecache

// Only Linux serves ordinary reads from mappings (see resident.go). Elsewhere, no file counts as
// being in the page cache, and the hints to the kernel do nothing.

const canCheckPageCache = false

func isInPageCache([]byte) bool { return false }

func dropPageTables([]byte) {}

func adviseRandomAccess([]byte) {}
