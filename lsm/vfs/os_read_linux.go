package vfs

import (
	"sync"
	"unsafe"

	"golang.org/x/sys/unix"
)

// TryReadAt fills p from the page cache and reports whether it could. It does not wait for the
// disk. If data is missing, the kernel starts to read it, so that a later ReadAt waits less or not
// at all. That ReadAt also reports any error.
//
// A read that misses the page cache next to cached pages looks sequential to the kernel, which then
// reads ahead. FADV_WILLNEED reads only the requested pages, but costs a system call, so it is used
// while reads of the file are missing. It also starts the read where RWF_NOWAIT is not supported.
func (f *osFile) TryReadAt(p []byte, off int64) bool {
	if len(p) == 0 {
		return true
	}
	r := tryReads.Get().(*tryRead)
	r.p, r.off, r.advise, r.ok = p, off, f.missed.Load(), false
	_ = f.raw.Control(r.call) // fails only if the file is closed
	ok := r.ok
	if ok == r.advise {
		f.missed.Store(!ok)
	}
	r.p = nil
	tryReads.Put(r)
	return ok
}

// tryRead holds the arguments and the result of TryReadAt. A closure would be allocated per call.
type tryRead struct {
	p          []byte
	off        int64
	advise, ok bool
	call       func(fd uintptr) // run, bound to this value
}

var tryReads = sync.Pool{New: func() any {
	r := new(tryRead)
	r.call = r.run
	return r
}}

func (r *tryRead) run(fd uintptr) {
	if r.advise {
		_ = unix.Fadvise(int(fd), r.off, int64(len(r.p)), unix.FADV_WILLNEED)
	}
	iov := unix.Iovec{Base: &r.p[0]}
	iov.SetLen(len(r.p))
	// A 64-bit kernel ignores the high half of the offset.
	n, _, errno := unix.Syscall6(unix.SYS_PREADV2, fd, uintptr(unsafe.Pointer(&iov)), 1,
		uintptr(r.off), uintptr(r.off>>32), unix.RWF_NOWAIT)
	r.ok = errno == 0 && int(n) == len(r.p)
}
