package vfs

import (
	"sync"
	"unsafe"

	"golang.org/x/sys/unix"
)

// TryReadAt fills p from the page cache, without waiting for the disk. If data is missing, started
// is true: the kernel is reading it, so that a later ReadAt waits less or not at all. If both
// results are false, the read failed or the file system does not support RWF_NOWAIT. ReadAt reports
// any error.
//
// A read that misses the page cache next to cached pages looks sequential to the kernel, which then
// reads ahead. FADV_WILLNEED reads only the requested pages, but costs a system call, so it is used
// while reads of the file are missing.
func (f *osFile) TryReadAt(p []byte, off int64) (filled, started bool) {
	if len(p) == 0 || f.cannotTry.Load() {
		return len(p) == 0, false
	}
	r := tryReads.Get().(*tryRead)
	r.p, r.off, r.advise = p, off, f.missed.Load()
	if f.raw.Control(r.call) == nil { // fails only if the file is closed
		switch r.errno {
		case 0, unix.EAGAIN:
			filled = r.errno == 0 && r.n == len(p)
			if started = !filled; started != r.advise {
				f.missed.Store(started)
			}
		case unix.EOPNOTSUPP, unix.ENOSYS, unix.EPERM: // EPERM comes from a seccomp filter
			f.cannotTry.Store(true)
		}
	}
	r.p = nil
	tryReads.Put(r)
	return filled, started
}

// tryRead holds the arguments and the result of TryReadAt. A closure would be allocated per call.
type tryRead struct {
	p      []byte
	off    int64
	advise bool
	n      int
	errno  unix.Errno
	call   func(fd uintptr) // run, bound to this value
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
	r.n, r.errno = int(n), errno
}
