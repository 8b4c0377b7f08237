package tcp

import (
	"io"
	"net"
	"os"
	"sync/atomic"
	"syscall"
	"time"
	"unsafe"

	"golang.org/x/sys/unix"
)

// socket is a net.Conn that is watched by a loop, this package's epoll event loop (loop_linux.go),
// instead of the Go poller. It has two modes. With Conn.isNonBlocking, a Read or Write that would
// block returns ErrIdle. Otherwise the calling goroutine waits in await until the loop reports an
// event.
type socket struct {
	fd            int
	loop          *loop
	conn          *Conn
	local, remote net.Addr
	readDeadline  atomic.Int64 // in nanoseconds since deadlineEpoch; 0 means none
	writeDeadline atomic.Int64

	// Guarded by loop.mu.
	isTaken bool          // the socket is in use, so the loop must not claim it
	event   uint32        // the events that the loop waits for
	ready   chan struct{} // closed at the next event; a reader and a writer may both wait
}

// share moves a TCP connection to an event loop, if the server has any. It duplicates the
// descriptor and closes the original. After an error, the connection simply stays with the Go
// poller.
func (s *Server) share(c *Conn) {
	conn, isTCP := c.Conn.(*net.TCPConn)
	if !isTCP || len(s.loops) == 0 {
		return
	}

	raw, err := conn.SyscallConn()
	if err != nil {
		return
	}

	fd := -1
	if raw.Control(func(old uintptr) {
		fd, err = unix.FcntlInt(old, unix.F_DUPFD_CLOEXEC, 0)
	}) != nil || err != nil {
		return
	}

	l := s.loops[uint(c.ID)%uint(len(s.loops))]
	k := &socket{fd: fd, loop: l, conn: c, local: conn.LocalAddr(), remote: conn.RemoteAddr(),
		isTaken: true}
	_ = conn.Close() // removes the connection from the Go poller
	c.Conn = k
	c.loop = l

	l.mu.Lock()
	defer l.mu.Unlock()
	l.sockets[fd] = k
}

func (s *socket) Read(p []byte) (int, error) {
	for {
		if s.isLate(&s.readDeadline) {
			return 0, os.ErrDeadlineExceeded
		}

		n, err := s.try(unix.SYS_READ, p)
		switch {
		case n > 0:
			return n, nil
		case err == nil && len(p) > 0:
			return 0, io.EOF
		case err != unix.EAGAIN:
			return 0, err
		}

		if s.conn.isNonBlocking {
			return 0, ErrIdle
		}
		if err := s.await(unix.EPOLLIN, &s.readDeadline); err != nil {
			return 0, err
		}
	}
}

func (s *socket) Write(p []byte) (done int, err error) {
	for {
		if s.isLate(&s.writeDeadline) {
			return done, os.ErrDeadlineExceeded
		}

		n, err := s.try(unix.SYS_WRITE, p[done:])
		done += max(n, 0)
		if done == len(p) {
			return done, nil
		}
		if err != nil && err != unix.EAGAIN {
			return done, err
		}
		if s.conn.isNonBlocking {
			return done, ErrIdle
		}

		if err := s.await(unix.EPOLLOUT, &s.writeDeadline); err != nil {
			return done, err
		}
	}
}

// try makes a raw read or write system call, which is safe because it never blocks. An ordinary
// system call would wake the runtime's monitor thread, which then polls continuously.
func (s *socket) try(call uintptr, p []byte) (int, error) {
	for {
		n, _, errno := syscall.RawSyscall(call, uintptr(s.fd),
			uintptr(unsafe.Pointer(unsafe.SliceData(p))), uintptr(len(p)))
		switch errno {
		case 0:
			return int(n), nil
		case unix.EINTR: // interrupted by a signal, so try again
		default:
			return 0, errno
		}
	}
}

// isLate reports whether a deadline has passed. Deadlines do not apply in non-blocking mode.
func (s *socket) isLate(by *atomic.Int64) bool {
	at := time.Duration(by.Load())
	return !s.conn.isNonBlocking && at != 0 && time.Since(deadlineEpoch) >= at
}

// await waits for an event of the socket or until the deadline. It may return early: the caller
// checks its deadline, which may have changed, and repeats its system call.
func (s *socket) await(event uint32, deadline *atomic.Int64) error {
	s.loop.mu.Lock()
	if s.ready == nil {
		s.ready = make(chan struct{})
	} else {
		event |= s.event
	}

	ready := s.ready
	err := s.loop.watch(s, event)
	s.loop.mu.Unlock()

	if err != nil {
		return err
	}

	var late <-chan time.Time
	// Setting a deadline does not end this wait. Conn.endReading therefore also calls
	// loop.interrupt, which closes ready, so that the caller checks the new deadline.
	if by := deadline.Load(); by != 0 {
		late = time.After(time.Duration(by) - time.Since(deadlineEpoch))
	}
	select {
	case <-ready:
	case <-late:
	}
	return nil
}

// wake ends the calls of await. loop.mu must be held.
func (s *socket) wake() {
	if s.ready != nil {
		close(s.ready)
		s.ready = nil
	}
}

// Close shuts down both directions, and may be called from any goroutine. The descriptor stays open
// until loop.forget, so that its number is not reused while the socket is still in use.
func (s *socket) Close() error { return s.shutdown(unix.SHUT_RDWR) }

func (s *socket) CloseWrite() error { return s.shutdown(unix.SHUT_WR) }

func (s *socket) shutdown(how int) error {
	s.loop.mu.Lock()
	defer s.loop.mu.Unlock()
	if s.loop.sockets[s.fd] != s {
		return net.ErrClosed
	}
	return unix.Shutdown(s.fd, how)
}

// Fd returns the descriptor, which is valid until the session has ended.
func (s *socket) Fd() uintptr { return uintptr(s.fd) }

func (s *socket) LocalAddr() net.Addr  { return s.local }
func (s *socket) RemoteAddr() net.Addr { return s.remote }
func (s *socket) SetDeadline(t time.Time) error {
	_ = s.SetWriteDeadline(t)
	return s.SetReadDeadline(t)
}

func (s *socket) SetReadDeadline(t time.Time) error {
	setTime(&s.readDeadline, t)
	return nil
}

func (s *socket) SetWriteDeadline(t time.Time) error {
	setTime(&s.writeDeadline, t)
	return nil
}

// idleTimes returns for how long conn has sent no data and received none. Data counts as being sent
// until the client has acknowledged it. If the kernel does not tell, both results are quietTime.
func idleTimes(conn net.Conn) (sinceReply, sinceInput time.Duration) {
	sinceReply = quietTime
	sinceInput = quietTime
	query := func(fd uintptr) {
		info, err := unix.GetsockoptTCPInfo(int(fd), unix.SOL_TCP, unix.TCP_INFO)
		if err != nil {
			return
		}
		sinceReply = time.Duration(info.Last_data_sent) * time.Millisecond
		sinceInput = time.Duration(info.Last_data_recv) * time.Millisecond
		if queued, _ := unix.IoctlGetUint32(int(fd), unix.SIOCOUTQ); queued > 1 { // a FIN counts 1
			sinceReply = 0
		}
	}

	switch c := conn.(type) {
	case *socket:
		query(c.Fd())
	case syscall.Conn:
		if raw, err := c.SyscallConn(); err == nil {
			_ = raw.Control(query)
		}
	}
	return sinceReply, sinceInput
}

// deadlineEpoch is the origin of socket deadlines. Durations from it use the monotonic clock.
var deadlineEpoch = time.Now()

func setTime(at *atomic.Int64, t time.Time) {
	if t.IsZero() {
		at.Store(0)
		return
	}
	at.Store(int64(t.Sub(deadlineEpoch)))
}
