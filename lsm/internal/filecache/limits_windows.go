package filecache

// DefaultLimit returns a constant that bounds the use of kernel memory. Windows has no configurable
// limit on open files, and allows a process about 16 million handles.
func DefaultLimit() int { return 16 << 10 }

// hasAddressSpace disables mappings, which vfs.Map does not support on Windows.
func hasAddressSpace() bool { return false }

func unmap([]byte) {}
