package offheap

import (
	"fmt"
	"syscall"
	"unsafe"

	"golang.org/x/sys/windows"
)

// mapPages counts the whole allocation against the system's commit limit, because Windows does not
// overcommit. A page still takes physical memory only from its first access.
func mapPages(bytes int) ([]byte, error) {
	address, err := windows.VirtualAlloc(0, uintptr(bytes), windows.MEM_RESERVE|windows.MEM_COMMIT,
		windows.PAGE_READWRITE)
	if err != nil {
		return nil, fmt.Errorf("%w: %w", syscall.ENOMEM, err)
	}
	// The address is outside the Go heap, so it stays valid as an integer.
	return unsafe.Slice((*byte)(unsafe.Add(nil, address)), bytes), nil
}

// releasePages leaves the pages committed, because the caller may access them again. Both calls are
// hints. Unlocking pages that are not locked removes them from the working set.
func releasePages(mem []byte) {
	size := uintptr(len(mem))
	_, _ = windows.VirtualAlloc(addressOf(mem), size, windows.MEM_RESET, windows.PAGE_READWRITE)
	_ = windows.VirtualUnlock(addressOf(mem), size)
}

func unmapPages(mem []byte) {
	_ = windows.VirtualFree(addressOf(mem), 0, windows.MEM_RELEASE) // fails only if not mapped
}

// adviseHuge does nothing, because large pages need a privilege and cannot be paged out.
func adviseHuge([]byte, bool) {}

func addressOf(mem []byte) uintptr { return uintptr(unsafe.Pointer(unsafe.SliceData(mem))) }
