package main

import (
	"fmt"
	"os/exec"
	"runtime"
	"sync"
	"sync/atomic"
	"time"
	"unsafe"

	"golang.org/x/sys/unix"
)

// startWithSlowDisk starts a server whose fsync and fdatasync calls each wait for delay before the
// kernel executes them, and counts those calls. A seccomp filter reports the calls to this process
// (seccomp_unotify(2), Linux 5.5). That needs no privileges and no support in the server. The
// filter rejects io_uring, whose syncs it cannot delay, so that kvd falls back to fdatasync.
func (g *group) startWithSlowDisk(name string, cmd *exec.Cmd, delay time.Duration,
	count *atomic.Int64) (p *process, err error) {
	started := make(chan struct{})
	go func() {
		// The filter applies to this thread and the child that it starts. The thread is never
		// unlocked, so it ends with this goroutine.
		runtime.LockOSThread()
		var listener int
		if listener, err = reportSyncs(); err != nil {
			close(started)
			return
		}
		defer unix.Close(listener)
		child, startErr := g.start(name, cmd)
		p = child
		err = startErr
		close(started)
		if startErr == nil {
			delaySyncs(listener, delay, count, child.exited)
		}
	}()
	<-started
	return p, err
}

// reportSyncs installs the filter on the calling thread and returns its notification descriptor.
func reportSyncs() (int, error) {
	filter := []unix.SockFilter{
		{Code: unix.BPF_LD | unix.BPF_W | unix.BPF_ABS, K: 0}, // the number of the system call
		{Code: unix.BPF_JMP | unix.BPF_JEQ | unix.BPF_K, K: unix.SYS_IO_URING_SETUP, Jf: 1},
		{Code: unix.BPF_RET | unix.BPF_K, K: unix.SECCOMP_RET_ERRNO | uint32(unix.EPERM)},
		{Code: unix.BPF_JMP | unix.BPF_JEQ | unix.BPF_K, K: unix.SYS_FDATASYNC, Jt: 2},
		{Code: unix.BPF_JMP | unix.BPF_JEQ | unix.BPF_K, K: unix.SYS_FSYNC, Jt: 1},
		{Code: unix.BPF_RET | unix.BPF_K, K: unix.SECCOMP_RET_ALLOW},
		{Code: unix.BPF_RET | unix.BPF_K, K: unix.SECCOMP_RET_USER_NOTIF},
	}

	program := unix.SockFprog{Len: uint16(len(filter)), Filter: &filter[0]}
	if err := unix.Prctl(unix.PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0); err != nil {
		return 0, fmt.Errorf("prctl: %w", err)
	}

	fd, _, errno := unix.Syscall(unix.SYS_SECCOMP, unix.SECCOMP_SET_MODE_FILTER,
		unix.SECCOMP_FILTER_FLAG_NEW_LISTENER, uintptr(unsafe.Pointer(&program)))
	if errno != 0 {
		return 0, fmt.Errorf("seccomp: %w", errno)
	}
	return int(fd), nil
}

// syncCall is struct seccomp_notif, and syncVerdict is struct seccomp_notif_resp.
type (
	syncCall struct {
		id uint64
		_  [72]byte
	}
	syncVerdict struct {
		id    uint64
		_     [12]byte
		flags uint32
	}
)

// delaySyncs lets each reported call continue after delay, until exited is closed. An ioctl fails
// if a signal has interrupted the call, which the server then repeats.
func delaySyncs(listener int, delay time.Duration, count *atomic.Int64, exited chan struct{}) {
	var pending sync.WaitGroup
	defer pending.Wait()

	for !isClosed(exited) {
		fds := []unix.PollFd{{Fd: int32(listener), Events: unix.POLLIN}}
		if n, _ := unix.Poll(fds, 100); n < 1 {
			continue
		}

		var call syncCall
		if !ioctl(listener, unix.SECCOMP_IOCTL_NOTIF_RECV, unsafe.Pointer(&call)) {
			continue
		}

		count.Add(1)
		pending.Go(func() {
			time.Sleep(delay)
			verdict := syncVerdict{id: call.id, flags: unix.SECCOMP_USER_NOTIF_FLAG_CONTINUE}
			ioctl(listener, unix.SECCOMP_IOCTL_NOTIF_SEND, unsafe.Pointer(&verdict))
		})
	}
}

func ioctl(fd int, request uintptr, argument unsafe.Pointer) bool {
	for {
		_, _, errno := unix.Syscall(unix.SYS_IOCTL, uintptr(fd), request, uintptr(argument))
		if errno != unix.EINTR {
			return errno == 0
		}
	}
}
