//go:build !linux

package netquic

// receiveBuffer returns 0 (unknown). The size is reported only on Linux, whose default limit is
// low.
func receiveBuffer(uintptr) int { return 0 }
