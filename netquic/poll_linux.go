package netquic

import (
	"net"
	"runtime"
	"sync/atomic"
	"syscall"
	"time"

	"golang.org/x/net/ipv4"

	"kvd/lsm/procs"
)

// pollingSocket looks for the next packet again and again while that is expected soon, and does not
// go to sleep for it. A thread that sleeps has to be woken, a processor without a thread too, which
// takes 40 to 60 us on a virtual machine: of the 150 us that a GET of one caller took, 110 were
// that. It reads for one goroutine, of quic-go.
//
// While goroutines are ready only the runtime's monitor looks at the other sockets of a process,
// every 10 ms at the latest. A node has the one for all requests, and others for metrics, which
// were answered 0.5 ms later in the worst of 20 cases. A program with several clients has them
// wait for each other at most so long.
//
// It does so where [procs.Idle] says that the process has a processor to spare, and gives way: to
// goroutines at each look, and to other threads that want the processor.
type pollingSocket struct {
	*datagramSocket
	tryReceive func(fd uintptr) bool // for what is ready, true in any case
	expected   waitEstimate
	backoff    pollBackoff
}

// contendedYield is how long giving the processor to another thread takes when there was one.
const contendedYield = 10 * time.Microsecond

// polling makes a socket a pollingSocket.
func polling(c *net.UDPConn) net.PacketConn {
	d, err := newDatagramSocket(c)
	if err != nil {
		return c
	}
	s := &pollingSocket{datagramSocket: d, expected: initialWaitEstimate}
	s.tryReceive = func(fd uintptr) bool { s.in.receive(fd); return true }
	return s
}

// ReadBatch is what quic-go reads by.
func (s *pollingSocket) ReadBatch(ms []ipv4.Message, flags int) (int, error) {
	start := time.Now()
	s.in.prepare(ms, flags)
	if s.expected.soon() && procs.Idle() && !s.backoff.skip() {
		if s.poll(start) {
			s.backoff.increase()
		} else {
			s.backoff.decrease()
		}
	}
	n, err := s.finish(ms)
	s.expected.observe(time.Since(start))
	return n, err
}

// poll returns when there is something to read or nothing is to be expected any more, or because
// another thread wanted the processor.
func (s *pollingSocket) poll(start time.Time) (crowded bool) {
	for now := start; now.Sub(start) < maxPoll && !crowded; {
		// Read minds the deadline, by which quic-go ends reading while packets come.
		if s.raw.Read(s.tryReceive) != nil || s.in.ready {
			break
		}
		runtime.Gosched()
		before := time.Now()
		// As the others are done, see datagramSocket.
		_, _, _ = syscall.RawSyscall(syscall.SYS_SCHED_YIELD, 0, 0, 0)
		now = time.Now()
		crowded = now.Sub(before) > contendedYield
		pollTimes.tick(now)
	}
	return crowded
}

// pollTimes are those of all polls of the process, one at a time, for there is one processor: a client
// of a cluster polls a socket for each node.
var pollTimes pollClock

// pollClock tells procs of the time from each turn to the next.
type pollClock struct{ last atomic.Int64 } // since pollEpoch

var pollEpoch = time.Now()

func (c *pollClock) tick(now time.Time) {
	at := now.Sub(pollEpoch)
	// Within more than that goroutines or threads had something to do.
	if d := at - time.Duration(c.last.Swap(int64(at))); d > 0 && d < contendedYield/2 {
		procs.Polled(d)
	}
}
