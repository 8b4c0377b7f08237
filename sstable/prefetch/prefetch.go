package prefetch

import "unsafe"

// Slice starts loading the elements of s into the CPU caches.
func Slice[T any](s []T) {
	lines(unsafe.Pointer(unsafe.SliceData(s)), uintptr(len(s))*unsafe.Sizeof(s[0]))
}
