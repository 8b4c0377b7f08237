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

// pollingSocket busy-polls for the next packet instead of sleeping, if that packet is expected
// soon. Waking a sleeping thread and an idle CPU takes 40 to 60 us on a virtual machine, and
// accounted for 110 of the 150 us of a single caller's GET. Only quic-go's receive goroutine reads
// from the socket.
//
// Polling delays the other sockets of the process: while goroutines are runnable, only the
// runtime's monitor thread checks them, at least every 10 ms. A node receives all native requests
// on this one socket, so they are not affected. Its metrics endpoint, which has another socket,
// responded 0.5 ms later in the worst of 20 trials. Several clients in one program delay each other
// by at most those 10 ms.
//
// The socket polls only if [procs.Idle] reports a spare CPU. It yields to other goroutines after
// each attempt, and stops polling when another thread needs the CPU.
type pollingSocket struct {
	*datagramSocket
	tryReceive func(fd uintptr) bool // one non-blocking read; always returns true
	expected   waitEstimate
	backoff    pollBackoff
}

// contendedYield is the duration above which sched_yield is assumed to have run another thread.
const contendedYield = 10 * time.Microsecond

// tuneSocket wraps c for raw system calls (datagramSocket), polling (pollingSocket) and generic
// receive offload (groSocket), as far as they are available.
func tuneSocket(c *net.UDPConn) net.PacketConn {
	d, err := newDatagramSocket(c)
	if err != nil {
		return c
	}
	s := newPollingSocket(d)
	if g, ok := enableGRO(s); ok {
		return g
	}
	return s
}

func newPollingSocket(d *datagramSocket) *pollingSocket {
	s := &pollingSocket{datagramSocket: d, expected: initialWaitEstimate}
	s.tryReceive = func(fd uintptr) bool { s.in.receive(fd); return true }
	return s
}

// ReadBatch reads a batch of packets. quic-go uses it in place of ReadFrom.
func (s *pollingSocket) ReadBatch(ms []ipv4.Message, flags int) (int, error) {
	start := time.Now()
	s.in.prepare(ms, flags)

	// Polling during asynchronous disk I/O would keep the runtime from noticing its completion.
	isWorthPolling := s.expected.soon() && procs.Idle() && !procs.InAsync()
	if isWorthPolling {
		if isSkipped := s.backoff.skip(); !isSkipped {
			s.pollWithBackoff(start)
		}
	}

	n, err := s.finish(ms)
	s.expected.observe(time.Since(start))
	return n, err
}

// pollWithBackoff polls, and makes later polls rarer if another thread has needed the CPU.
func (s *pollingSocket) pollWithBackoff(start time.Time) {
	if crowded := s.poll(start); crowded {
		s.backoff.increase()
	} else {
		s.backoff.decrease()
	}
}

// poll spins until a read has a result, maxPoll has passed, or another thread needs the CPU. It
// returns true in the last case.
func (s *pollingSocket) poll(start time.Time) (crowded bool) {
	for now := start; now.Sub(start) < maxPoll && !crowded && !procs.InAsync(); {
		// raw.Read honors the read deadline, which quic-go sets to stop reading even while packets
		// keep arriving.
		if s.raw.Read(s.tryReceive) != nil || s.in.ready {
			break
		}
		runtime.Gosched()
		before := time.Now()
		// A raw system call, for the reason given at datagramSocket.
		_, _, _ = syscall.RawSyscall(syscall.SYS_SCHED_YIELD, 0, 0, 0)
		now = time.Now()
		crowded = now.Sub(before) > contendedYield
		pollTimes.tick(now)
	}
	return crowded
}

// pollTimes is shared by all sockets of the process; a cluster client polls one socket per node.
// Their polling iterations do not overlap, because the process polls with a single processor.
var pollTimes pollClock

// pollClock reports the time between consecutive polling iterations to [procs.Polled], so that this
// time does not count as load when the process chooses its number of processors.
type pollClock struct{ last atomic.Int64 } // nanoseconds since pollEpoch

var pollEpoch = time.Now()

func (c *pollClock) tick(now time.Time) {
	at := now.Sub(pollEpoch)
	// A longer interval means that other goroutines or threads did real work.
	if d := at - time.Duration(c.last.Swap(int64(at))); d > 0 && d < contendedYield/2 {
		procs.Polled(d)
	}
}
