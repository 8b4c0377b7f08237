package vfs

// MediumAlign is the alignment for reads from a file opened with [OpenMedium].
const MediumAlign = 4096

// OpenMedium opens an existing file for direct reads, which bypass the operating system's page
// cache and leave it unchanged. Use it to detect corruption on the storage medium itself.
//
// The offset, length and buffer address of a read should be multiples of [MediumAlign]. Large
// slices are suitably aligned. A read that crosses the end of the file returns the available bytes.
// Unaligned reads, platforms without direct I/O, and file systems other than [OS] fall back to
// normal reads.
func OpenMedium(fsys FS, name string) (File, error) {
	if s, ok := asOS(fsys); ok {
		return s.openDirect(name)
	}
	return fsys.Open(name)
}
