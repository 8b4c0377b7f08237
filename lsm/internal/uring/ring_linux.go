package uring

import (
	"errors"
	"math"
	"os"
	"runtime"
	"sync"
	"sync/atomic"
	"syscall"
	"time"
	"unsafe"

	"golang.org/x/sys/unix"
)

// The constants and structures of linux/io_uring.h.
const (
	setupCoopTaskrun = 1 << 8 // needs Linux 5.19, which has everything else that is used here
	enterGetEvents   = 1
	submissionsAt    = 0x10000000 // offset for mmap
	opWrite          = 23
	flagAsync        = 1 << 4 // always execute in a kernel thread, so that submitting never blocks
)

// params is struct io_uring_params. The fields of sq and cq, the submission and the completion
// queue, are offsets in the memory that the process shares with the kernel.
type params struct {
	sqEntries, cqEntries, flags uint32
	_                           [7]uint32
	sq                          struct {
		head, tail, _, _, _, _, array uint32
		_                             [3]uint32
	}
	cq struct {
		head, tail, _, _, _, entries uint32
		_                            [4]uint32
	}
}

// submission is struct io_uring_sqe.
type submission struct {
	op, flags     uint8
	_             uint16
	fd            int32
	off, addr     uint64
	size, rwFlags uint32
	_             [4]uint64
}

// completion is struct io_uring_cqe.
type completion struct {
	_      uint64
	result int32
	_      uint32
}

// ring executes one operation at a time. Its pointers refer to memory shared with the kernel.
type ring struct {
	fd             uintptr
	conn           syscall.RawConn // of fd, which is readable while there is a completion
	sqHead, sqTail *atomic.Uint32
	cqHead, cqTail *atomic.Uint32
	submission     *submission
	completions    []completion
	isReady        func(uintptr) bool // hasCompletion, allocated once
}

// shared is the ring of the process. It is never closed.
var shared struct {
	sync.Mutex
	isOpened bool
	ring     *ring // nil if io_uring is not available
}

// HonorsDsync reports whether the file system of fd is known to sync a write with RWF_DSYNC. The
// kernel leaves that to each file system, and one that ignores the flag reports no error. FUSE with
// direct I/O is such a file system, and overlayfs passes the flag to one that may be.
func HonorsDsync(fd int) bool {
	var info unix.Statfs_t
	if err := unix.Fstatfs(fd, &info); err != nil {
		return false
	}
	switch uint32(info.Type) { // the type of the field depends on the architecture
	case unix.EXT4_SUPER_MAGIC, unix.XFS_SUPER_MAGIC, unix.BTRFS_SUPER_MAGIC, unix.F2FS_SUPER_MAGIC:
		return true
	}
	return false
}

// TryWriteDurably writes p at offset off, as pwrite does with O_DSYNC: it does not make earlier
// writes durable. done is false if io_uring is not available, is in use, or has not completed the
// write. Part of p may then have been written, and the caller must write and sync all of it. The
// caller must have checked fd with [HonorsDsync].
func TryWriteDurably(fd int, p []byte, off int64) (done bool, err error) {
	if len(p) == 0 || len(p) > math.MaxInt32 || off < 0 || !shared.TryLock() {
		return false, nil
	}
	defer shared.Unlock()

	if !shared.isOpened {
		shared.isOpened = true
		shared.ring, _ = open() // old kernels and most containers reject it
	}
	if shared.ring == nil {
		return false, nil
	}

	var pin runtime.Pinner // also keeps p off the stack, which may move
	pin.Pin(&p[0])
	defer pin.Unpin()

	write := submission{op: opWrite, flags: flagAsync, fd: int32(fd), off: uint64(off),
		addr: uint64(uintptr(unsafe.Pointer(&p[0]))), size: uint32(len(p)), rwFlags: unix.RWF_DSYNC}
	if !shared.ring.submit(write) {
		return false, nil
	}
	return outcome(shared.ring.await(), len(p))
}

// outcome interprets the result of a write of size bytes. An I/O error is final, and sets done: the
// kernel reports a failed sync only once, so a retry by the caller could wrongly succeed.
func outcome(result int32, size int) (done bool, err error) {
	if result >= 0 {
		return int(result) == size, nil
	}
	switch errno := syscall.Errno(-result); errno {
	case unix.ECANCELED, unix.EINTR, unix.EAGAIN, unix.EINVAL, unix.EOPNOTSUPP:
		return false, nil // no kernel thread was available, or the file does not support it
	default:
		return true, errno
	}
}

// open creates a ring with one submission entry.
func open() (*ring, error) {
	p := params{flags: setupCoopTaskrun}
	fd, _, errno := unix.Syscall(unix.SYS_IO_URING_SETUP, 1, uintptr(unsafe.Pointer(&p)), 0)
	if errno != 0 {
		return nil, errno
	}

	flagErr := unix.SetNonblock(int(fd), true) // makes NewFile add it to the poller
	file := os.NewFile(fd, "io_uring")
	conn, connErr := file.SyscallConn()

	// Map the two queues and the submission entry.
	const access = unix.PROT_READ | unix.PROT_WRITE
	size := max(p.sq.array+4, p.cq.entries+p.cqEntries*uint32(unsafe.Sizeof(completion{})))
	queues, queuesErr := unix.Mmap(int(fd), 0, int(size), access, unix.MAP_SHARED)
	entry, entryErr := unix.Mmap(int(fd), submissionsAt, int(unsafe.Sizeof(submission{})), access,
		unix.MAP_SHARED)

	pollErr := file.SetReadDeadline(time.Time{}) // fails if the poller has rejected the file
	if err := errors.Join(flagErr, connErr, queuesErr, entryErr, pollErr); err != nil {
		return nil, errors.Join(err, unix.Munmap(queues), unix.Munmap(entry), file.Close())
	}

	word := func(at uint32) *atomic.Uint32 { return (*atomic.Uint32)(unsafe.Pointer(&queues[at])) }
	r := &ring{fd: fd, conn: conn, sqHead: word(p.sq.head), sqTail: word(p.sq.tail),
		cqHead: word(p.cq.head), cqTail: word(p.cq.tail),
		submission: (*submission)(unsafe.Pointer(&entry[0]))}
	r.completions = unsafe.Slice((*completion)(unsafe.Pointer(&queues[p.cq.entries])), p.cqEntries)
	r.isReady = func(uintptr) bool { return r.hasCompletion() }
	word(p.sq.array).Store(0) // the queue's only element always refers to entry 0
	return r, nil
}

// submit starts an operation. If it returns true, exactly one completion follows.
func (r *ring) submit(s submission) bool {
	*r.submission = s
	tail := r.sqTail.Add(1)
	// The head shows whether the kernel has taken the entry, whatever the call returns.
	_, _, _ = unix.RawSyscall6(unix.SYS_IO_URING_ENTER, r.fd, 1, 0, 0, 0, 0)
	if r.sqHead.Load() != tail {
		r.sqTail.Store(tail - 1)
		return false
	}
	return true
}

func (r *ring) hasCompletion() bool { return r.cqHead.Load() != r.cqTail.Load() }

// await returns the result of the operation in progress. It never returns earlier, because the
// kernel uses the caller's memory until then.
func (r *ring) await() int32 {
	_ = r.conn.Read(r.isReady)
	for !r.hasCompletion() { // the poller has failed
		_, _, _ = unix.Syscall6(unix.SYS_IO_URING_ENTER, r.fd, 0, 1, enterGetEvents, 0, 0)
	}

	head := r.cqHead.Load()
	result := r.completions[head%uint32(len(r.completions))].result
	r.cqHead.Store(head + 1)
	return result
}
