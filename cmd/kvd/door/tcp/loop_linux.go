package tcp

import (
	"errors"
	"os"
	"runtime"
	"sync"
	"syscall"
	"time"
	"unsafe"

	"golang.org/x/sys/unix"

	"kvd/lsm/procs"
)

// loop waits for many connections at once. It has them do what takes no waiting, one after the
// other, and then sends all answers. So a busy node reads once for each command, switches to no
// other goroutine, and wakes clients that run on the same machine less often.
//
// A connection is with the loop as long as it is idle. Who takes it is the only one who uses it,
// until giveBack:
//
//   - a goroutine for all that join: what they have sent is one batch, with one sync;
//   - a goroutine of its own: for commands that have not arrived whole, or that take time.
type loop struct {
	server *Server
	poll   *os.File // epoll, for which Go's own poller waits
	raw    syscall.RawConn
	fd     int
	waker  int // eventfd, for wake
	events [maxEvents]unix.EpollEvent

	mu        sync.Mutex
	sockets   map[int]*socket
	joining   []*Conn
	isJoining bool // a goroutine does those
	isClosing bool // the loop ends with its last socket
}

const maxEvents = 256

// startLoops starts a loop for every two processors: the others are for syncs, for commands that
// take time, and for the system's side of the network.
func (s *Server) startLoops() {
	for range max(procs.All()/2, 1) {
		l, err := newLoop(s)
		if err != nil {
			s.o.Logger.Warn("cannot start an event loop for client connections",
				"protocol", s.o.Protocol, "error", err)
			return
		}
		s.loops = append(s.loops, l)
		s.running.Go(l.run)
	}
}

func newLoop(s *Server) (*loop, error) {
	fd, err := unix.EpollCreate1(unix.EPOLL_CLOEXEC)
	if err != nil {
		return nil, os.NewSyscallError("epoll_create1", err)
	}
	_ = unix.SetNonblock(fd, true) // so that Go's poller takes it
	l := &loop{server: s, fd: fd, sockets: make(map[int]*socket),
		poll: os.NewFile(uintptr(fd), "epoll")}
	if l.waker, err = unix.Eventfd(0, unix.EFD_CLOEXEC|unix.EFD_NONBLOCK); err != nil {
		return nil, errors.Join(os.NewSyscallError("eventfd", err), l.poll.Close())
	}
	err = unix.EpollCtl(fd, unix.EPOLL_CTL_ADD, l.waker,
		&unix.EpollEvent{Events: unix.EPOLLIN, Fd: int32(l.waker)})
	if err == nil {
		l.raw, err = l.poll.SyscallConn()
	}
	if err != nil {
		return nil, errors.Join(err, l.poll.Close(), unix.Close(l.waker))
	}
	return l, nil
}

func (l *loop) run() {
	var ready, answered, joining []*Conn
	n, hasWaited := 0, true
	var began, gaveWay time.Time
	most := maxBusyTime
	look := func(uintptr) bool {
		if hasWaited {
			began, most = time.Now(), maxBusyTime
			if !gaveWay.IsZero() {
				most = min(max(most, began.Sub(gaveWay)), 10*maxBusyTime)
				gaveWay = time.Time{}
			}
		} else if now := time.Now(); now.Sub(began) > most {
			l.wake()
			hasWaited, gaveWay = true, now
			return false
		}
		n = l.pollEvents()
		hasWaited = n == 0
		return n > 0
	}
	defer func() { _ = unix.Close(l.waker) }()
	for l.raw.Read(look) == nil { // else it is closed
		ready, answered, joining = l.take(ready[:0], n), answered[:0], joining[:0]
		for _, c := range ready {
			switch l.try(c) {
			case Answered:
				answered = append(answered, c)
			case Joins:
				joining = append(joining, c)
			default:
				l.server.start(c)
			}
		}
		l.join(joining)
		l.send(answered)
		clear(ready) // they may end while the loop waits
		clear(answered)
		clear(joining)
		runtime.Gosched() // there may always be something to do
	}
}

// maxBusyTime is about how long a loop is busy before it waits like every goroutine does. Only then
// does Go's scheduler look whether others have something to read, if no processor is idle. Beside
// work that computes that can take 10 ms: the loop is then busy for as long as it has waited.
const maxBusyTime = time.Millisecond

// wake has the poller find that something is there.
func (l *loop) wake() { _, _ = unix.Write(l.waker, []byte{1, 0, 0, 0, 0, 0, 0, 0}) }

// try leaves a fault to Serve, which ends one connection.
func (l *loop) try(c *Conn) (next Next) {
	defer func() {
		if recover() != nil {
			next = Apart
		}
	}()
	return c.session.(Shared).Try()
}

// pollEvents returns how many sockets are ready. It does not wait, so Go's scheduler needs not know.
func (l *loop) pollEvents() int {
	n, _, errno := syscall.RawSyscall6(syscall.SYS_EPOLL_PWAIT, uintptr(l.fd),
		uintptr(unsafe.Pointer(&l.events[0])), maxEvents, 0, 0, 0)
	if errno != 0 {
		return 0
	}
	return int(n)
}

// take returns the connections that have something to read, of n events. A socket that somebody
// else has is not watched any more, until he waits for it or gives it back.
func (l *loop) take(ready []*Conn, n int) []*Conn {
	l.mu.Lock()
	defer l.mu.Unlock()
	for i := range l.events[:n] {
		fd := int(l.events[i].Fd)
		if fd == l.waker {
			_, _ = unix.Read(fd, make([]byte, 8))
			continue
		}
		s := l.sockets[fd]
		switch {
		case s == nil: // it was closed since
		case s.isTaken:
			_ = l.watch(s, 0)
			if s.ready != nil {
				close(s.ready)
				s.ready = nil
			}
		default:
			s.isTaken, s.conn.isNonBlocking = true, true
			ready = append(ready, s.conn)
		}
	}
	return ready
}

// watch has the loop wait for an event of a socket; 0: for none. It is called under mu.
func (l *loop) watch(s *socket, event uint32) error {
	op := unix.EPOLL_CTL_MOD
	switch {
	case s.event == event:
		return nil
	case event == 0:
		op = unix.EPOLL_CTL_DEL
	case s.event == 0:
		op = unix.EPOLL_CTL_ADD
	}
	err := unix.EpollCtl(l.fd, op, s.fd, &unix.EpollEvent{Events: event, Fd: int32(s.fd)})
	if err == nil {
		s.event = event
	}
	return err
}

// giveBack has the loop wait for the next command of a connection.
func (l *loop) giveBack(c *Conn) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	s := c.Conn.(*socket)
	s.ready = nil // left over from a wait that timed out
	err := l.watch(s, unix.EPOLLIN)
	s.isTaken = err != nil
	return err
}

// send sends the answers of connections. Who does not take them all gets a goroutine, and so does
// everybody in the end: it tells them.
func (l *loop) send(answered []*Conn) {
	for _, c := range answered {
		if !l.flush(c) || l.server.isClosing.Load() || l.giveBack(c) != nil {
			l.server.start(c)
		}
	}
}

func (l *loop) flush(c *Conn) (isAll bool) {
	defer func() { isAll = recover() == nil && isAll }()
	return c.session.(Shared).Flush()
}

// join adds connections to those that are done together next.
func (l *loop) join(all []*Conn) {
	if len(all) == 0 {
		return
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.joining = append(l.joining, all...)
	if !l.isJoining {
		l.isJoining = true
		l.server.running.Go(l.runJoined)
	}
}

// runJoined does what connections join for, until there are none.
func (l *loop) runJoined() {
	for {
		l.mu.Lock()
		all := l.joining
		l.joining = nil
		l.isJoining = len(all) > 0
		l.mu.Unlock()
		if len(all) == 0 {
			return
		}
		for len(all) > 0 {
			done := l.executeJoined(all)
			l.send(all[:done])
			all = all[done:]
		}
	}
}

// executeJoined does what the first connections join for, and returns how many. After a fault nobody knows
// what was done, so it ends them.
func (l *loop) executeJoined(all []*Conn) (done int) {
	defer func() {
		if why := recover(); why != nil {
			l.server.logFault(why)
			for _, c := range all {
				_ = c.Close()
			}
			done = len(all)
		}
	}()
	sessions := make([]Session, len(all))
	for i, c := range all {
		sessions[i] = c.session
	}
	return l.server.o.Together(sessions)
}

func (l *loop) endReading(c *Conn) { _ = c.Conn.(*socket).shutdown(unix.SHUT_RD) }

// forget closes a connection that is over.
func (l *loop) forget(c *Conn) {
	l.mu.Lock()
	defer l.mu.Unlock()
	s := c.Conn.(*socket)
	delete(l.sockets, s.fd)
	_ = unix.Close(s.fd)
	l.endIfEmpty()
}

// end has the loop end with its last connection.
func (l *loop) end() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.isClosing = true
	l.endIfEmpty()
}

func (l *loop) endIfEmpty() {
	if l.isClosing && len(l.sockets) == 0 {
		_ = l.poll.Close()
	}
}
