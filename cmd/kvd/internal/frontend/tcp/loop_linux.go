package tcp

import (
	"errors"
	"net"
	"os"
	"runtime"
	"sync"
	"syscall"
	"time"
	"unsafe"

	"golang.org/x/sys/unix"

	"kvd/cmd/kvd/internal/frontend/memory"
	"kvd/lsm/procs"
)

// loop is an epoll event loop. It runs the non-blocking commands of all ready connections in
// sequence, and then sends all replies. A busy node therefore needs only one read per command,
// where a goroutine for each connection would add a read that finds no input. It also avoids
// goroutine switches, and wakes clients on the same machine less often.
//
// The loop owns a connection while it is idle. When input arrives, it calls Shared.TryServe. The
// result says who has exclusive use of the connection until giveBack returns it to the loop:
//
//   - Replied: the commands are complete, and the loop itself sends their replies.
//   - Grouped: on a standalone node, the runGroups goroutine executes the commands of many
//     connections with one sync (Options.ExecuteGroup), and sends the replies.
//   - Started: in a cluster, the session has queued requests, which Options.Submit passes to the
//     store. No goroutine waits for them. After the last response, Conn.Resume passes the
//     connection to runGroups, which only sends the replies.
//   - Dedicated: a goroutine of its own serves commands that are incomplete or slow.
//
// socket_linux.go has the socket, through which such a goroutine waits for the events of its
// connection.
type loop struct {
	server *Server
	poll   *os.File // the epoll descriptor, on which the Go poller waits
	raw    syscall.RawConn
	fd     int
	waker  int // eventfd, for wake
	events [maxEvents]unix.EpollEvent

	sessions []Session // scratch buffer of the runGroups goroutine

	mu          sync.Mutex
	sockets     map[int]*socket
	group       []*Conn // the connections that wait for runGroups
	executing   []*Conn // the previous group, whose buffer the next one reuses
	isExecuting bool    // a runGroups goroutine is running
	isClosing   bool    // the loop exits when its last socket closes
}

const maxEvents = 256

// startLoops starts one loop for every two processors. That leaves CPU time for syncs, slow
// commands and the kernel's network stack.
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

	_ = unix.SetNonblock(fd, true) // required for registration with the Go poller
	l := &loop{server: s, fd: fd, sockets: make(map[int]*socket),
		poll: os.NewFile(uintptr(fd), "epoll")}
	l.waker, err = unix.Eventfd(0, unix.EFD_CLOEXEC|unix.EFD_NONBLOCK)
	if err != nil {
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

// run serves the ready connections, a round at a time, until the loop is closed.
func (l *loop) run() {
	// In each round, the ready connections are sorted by the result of TryServe into those whose
	// replies can be sent, and a group for runGroups. n is the number of events of the round.
	var ready, replied, group []*Conn
	n := 0
	hasWaited := true            // the loop has just parked, so a new busy period begins
	var began, yielded time.Time // when this period began; when the last was cut short, or zero
	limit := maxBusyTime         // length of this busy period

	// raw.Read calls hasEvents, and parks the goroutine in the Go poller if that returns false. A
	// loop that has been busy for too long parks although it may have events; see maxBusyTime.
	hasEvents := func(uintptr) bool {
		if hasWaited {
			began = time.Now()
			limit = maxBusyTime
			if !yielded.IsZero() {
				limit = min(max(limit, began.Sub(yielded)), 10*maxBusyTime)
				yielded = time.Time{}
			}
		} else if now := time.Now(); now.Sub(began) > limit {
			l.wake() // without a new event, the Go poller might never resume the loop
			hasWaited = true
			yielded = now
			return false
		}

		n = l.pollEvents()
		hasWaited = n == 0
		return n > 0
	}
	defer func() { _ = unix.Close(l.waker) }()

	for l.raw.Read(hasEvents) == nil { // fails once the loop is closed
		ready = l.take(ready[:0], n)
		replied = replied[:0]
		group = group[:0]
		for _, c := range ready {
			if !c.slot.TryActivate() { // the memory for its next command is not available yet
				l.server.running.Go(func() { l.activate(c) })
				continue
			}
			switch l.tryServe(c) {
			case Replied:
				replied = append(replied, c)
			case Grouped:
				group = append(group, c)
			case Started: // Conn.Resume returns it when its responses have arrived
			default:
				l.server.start(c)
			}
		}

		// Pass the requests of all Started connections of this round to the store, as one batch.
		if submit := l.server.o.Submit; submit != nil {
			submit()
		}

		l.enqueue(group...)
		l.send(replied)
		clear(ready) // do not retain connections that close while the loop waits
		clear(replied)
		clear(group)
		runtime.Gosched() // a busy loop might otherwise never yield
	}
}

// maxBusyTime is roughly how long a loop runs before it parks in the Go poller. If no processor is
// idle, the scheduler checks the sockets of other goroutines only when the loop parks. A loop that
// competes with CPU-bound work can stay parked for 10 ms, so it then runs for as long as it was
// parked, up to 10 times maxBusyTime.
const maxBusyTime = time.Millisecond

// wake makes the epoll descriptor readable, so that the Go poller resumes the loop.
func (l *loop) wake() { _, _ = unix.Write(l.waker, []byte{1, 0, 0, 0, 0, 0, 0, 0}) }

// tryServe calls Shared.TryServe. After a panic it leaves the command to Serve, where a second
// panic closes only that connection.
func (l *loop) tryServe(c *Conn) (next Next) {
	defer func() {
		if recover() != nil {
			next = Dedicated
		}
	}()
	return c.session.(Shared).TryServe()
}

// pollEvents returns the number of ready sockets. It never blocks, so it uses a raw system call
// that bypasses the Go scheduler.
func (l *loop) pollEvents() int {
	n, _, errno := syscall.RawSyscall6(syscall.SYS_EPOLL_PWAIT, uintptr(l.fd),
		uintptr(unsafe.Pointer(&l.events[0])), maxEvents, 0, 0, 0)
	if errno != 0 {
		return 0
	}
	return int(n)
}

// take claims the connections of the first n events and appends them to ready. If another goroutine
// owns a socket, the event is for that goroutine, which may be waiting in socket.await. take then
// wakes it, and stops watching the socket until the owner calls await or giveBack.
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
		case s == nil: // closed since the event
		case s.isTaken:
			_ = l.watch(s, 0)
			s.wake()
		default:
			s.isTaken = true
			s.conn.isNonBlocking = true
			ready = append(ready, s.conn)
		}
	}

	return ready
}

// watch sets the events that the loop waits for on a socket; 0 means none. mu must be held.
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

// activate waits until c has the memory for its next command, which the loop then reads.
func (l *loop) activate(c *Conn) {
	c.slot.Activate()
	if l.watchInput(c) != nil {
		l.server.start(c)
	}
}

// giveBack returns an idle connection to the loop, which waits for its next command.
func (l *loop) giveBack(c *Conn) error {
	c.suspend()
	return l.watchInput(c)
}

// watchInput makes the loop the owner of c, unless the server is shutting down.
func (l *loop) watchInput(c *Conn) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.server.isClosing.Load() {
		return net.ErrClosed
	}
	s := c.Conn.(*socket)
	s.ready = nil // a socket.await that has timed out leaves its channel behind
	err := l.watch(s, unix.EPOLLIN)
	s.isTaken = err != nil
	return err
}

// send flushes the replies of the connections and returns them to the loop. A connection gets its
// own goroutine instead if it cannot be flushed completely, or if the server is shutting down and
// the session has to end.
func (l *loop) send(replied []*Conn) {
	for _, c := range replied {
		if !l.flush(c) || l.giveBack(c) != nil {
			l.server.start(c)
		}
	}
}

// flush calls Shared.Flush. After a panic it returns false, which leaves the connection to Serve.
func (l *loop) flush(c *Conn) (isAll bool) {
	defer func() { isAll = recover() == nil && isAll }()
	return c.session.(Shared).Flush()
}

// enqueue queues connections for the next shared batch, and starts runGroups if needed.
func (l *loop) enqueue(all ...*Conn) {
	if len(all) == 0 {
		return
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.group = append(l.group, all...)
	if !l.isExecuting {
		l.isExecuting = true
		l.server.running.Go(l.runGroups)
	}
}

// runGroups executes shared batches until no connection is queued.
func (l *loop) runGroups() {
	memory.GrowStack[memory.RequestFrame](0) // cheaper now than deep inside the store
	for {
		l.mu.Lock()
		all := l.group
		l.group = l.executing[:0]
		l.executing = all
		l.isExecuting = len(all) > 0
		l.mu.Unlock()

		if len(all) == 0 {
			return
		}

		for rest := all; len(rest) > 0; {
			done := l.executeGroup(rest)
			l.send(rest[:done])
			rest = rest[done:]
		}
		clear(all)
	}
}

// executeGroup executes the commands of a prefix of all, and returns its length. After a panic
// their outcome is unknown, so it closes all the connections.
func (l *loop) executeGroup(all []*Conn) (done int) {
	if l.server.o.ExecuteGroup == nil {
		return len(all) // the connections were Started, and have only replies to send
	}
	defer func() {
		if fault := recover(); fault != nil {
			l.server.logFault(fault)
			for _, c := range all {
				_ = c.Close()
			}
			done = len(all)
		}
	}()

	l.sessions = l.sessions[:0]
	for _, c := range all {
		l.sessions = append(l.sessions, c.session)
	}
	defer clear(l.sessions)
	return l.server.o.ExecuteGroup(l.sessions)
}

// interrupt makes the session of c notice the shutdown. Shutting down the socket for reading would
// do so too, but input that arrives while Conn.linger waits for the client to close would then
// reset the connection, and the client would lose the replies that it has not read.
func (l *loop) interrupt(c *Conn) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if s := c.Conn.(*socket); s.isTaken {
		s.wake()
	} else {
		s.isTaken = true
		l.server.start(c)
	}
}

// forget removes a finished connection and closes its descriptor.
func (l *loop) forget(c *Conn) {
	l.mu.Lock()
	defer l.mu.Unlock()
	s := c.Conn.(*socket)
	delete(l.sockets, s.fd)
	_ = unix.Close(s.fd)
	l.endIfEmpty()
}

// end makes the loop exit when its last connection closes.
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
