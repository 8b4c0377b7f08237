//go:build !linux

package filecache

const canCheckPageCache = false

func isInPageCache([]byte) bool { return false }

func dropPageTables([]byte) {}

func adviseRandomAccess([]byte) {}
