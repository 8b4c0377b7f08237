package netquic

import (
	"sync"
	"time"
)

// Deferrer is a Handler that can execute a request without blocking, but must wait before it
// responds, for example for a disk sync. One wait then serves all requests that have arrived in the
// meantime, and no request needs its own goroutine.
type Deferrer interface {
	Handler
	// TryDefer receives the requests that TryCall has declined. It runs on the goroutine that reads
	// the stream and must not block. If ok is true, it has executed the request and appended the
	// response to dst. The response is sent after a later call to Settle that includes tag, a byte
	// whose meaning the handler defines. If ok is false, the request goes to Call.
	TryDefer(req, dst []byte) (resp []byte, tag byte, ok bool)
	// Settle blocks until the responses to the requests with the given tags and arrival times may
	// be sent. A non-nil result replaces all of these responses. Calls are sequential for each
	// stream, and are not canceled when clients or connections go away. The slices are valid only
	// during the call.
	Settle(tags []byte, arrived []time.Time) (instead []byte)
}

// deferred holds the calls of one stream whose responses wait for Settle.
type deferred struct {
	ids       []uint64
	tags      []byte
	arrived   []time.Time
	responses []byte // whole frames, in the same order
}

func (d *deferred) add(other *deferred) {
	d.ids = append(d.ids, other.ids...)
	d.tags = append(d.tags, other.tags...)
	d.arrived = append(d.arrived, other.arrived...)
	d.responses = append(d.responses, other.responses...)
}

// reset empties d. It keeps the buffers unless they are large.
func (d *deferred) reset() {
	if cap(d.responses) > retainBufferBytes || cap(d.ids) > retainBufferBytes/responseBytes {
		*d = deferred{}
	}
	d.ids = d.ids[:0]
	d.tags = d.tags[:0]
	d.arrived = d.arrived[:0]
	d.responses = d.responses[:0]
}

// replace gives all calls the same response.
func (d *deferred) replace(response []byte, maxBytes int) {
	d.responses = d.responses[:0]
	for _, id := range d.ids {
		start := len(d.responses)
		d.responses = append(openResponse(d.responses, id, statusOK), response...)
		d.responses = finishResponse(d.responses, start, id, maxBytes)
	}
}

// settler calls Settle for the deferred calls of one stream. It settles one group at a time while
// the next group accumulates, as in group commit.
//
// Suppose that each caller sends a new request after each response. Those that arrive during a
// Settle form the next group, and the callers of the first group return only while that one is
// being settled. They would thus stay split into two alternating groups, and every group costs a
// sync, packets and thread wake-ups. The next group therefore waits briefly for the callers of the
// previous one to join it, provided that the last Settle was slow and such waits have been
// succeeding. In two runs of durable PUTs over loopback, this raised the throughput of 8, 16 and 64
// callers from about 18, 33 and 95 to 20, 37 and 101 thousand per second.
type settler struct {
	stream *serverStream

	mu         sync.Mutex
	work       sync.Cond
	next       deferred // the group that is accumulating
	awaited    int      // number of calls that take is waiting for
	isTimedOut bool     // the timer of that wait has fired
	ended      bool     // no more calls will be added

	// Owned by the run goroutine.
	target    int // group size to wait for; see setTarget
	timer     *time.Timer
	skips     int // number of groups that will not wait, because a wait timed out
	nextSkips int // value of skips after the next timeout
}

const (
	// maxJoinWait limits the wait for callers to join. In an idle process, timers take 1 ms to
	// fire.
	maxJoinWait = 300 * time.Microsecond
	// maxJoinTarget limits the group size to wait for. Waiting for all of 128 or 256 callers lowers
	// throughput by 7 or 12%.
	maxJoinTarget = 64
	// If Settle takes less than minSettleToJoin, the next group does not wait. That is the case
	// when Settle only writes the log to the operating system and does not sync it.
	minSettleToJoin = 50 * time.Microsecond
	// After a wait times out, minJoinSkips groups do not wait. The number doubles with each
	// consecutive timeout, up to maxJoinSkips.
	minJoinSkips = 16
	maxJoinSkips = 256
)

func newSettler(stream *serverStream) *settler {
	s := &settler{stream: stream, awaited: 1, nextSkips: minJoinSkips}
	s.work.L = &s.mu
	s.timer = time.AfterFunc(time.Hour, s.onTimeout)
	s.timer.Stop()
	return s
}

// onTimeout ends the wait in take. It may fire late, when take is already waiting for another
// group. That wait then counts as timed out.
func (s *settler) onTimeout() {
	s.mu.Lock()
	s.isTimedOut = true
	s.work.Signal()
	s.mu.Unlock()
}

// add moves the calls of a read batch into the next group, and leaves d empty.
func (s *settler) add(d *deferred) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.next.ids) == 0 {
		s.next, *d = *d, s.next
	} else {
		s.next.add(d)
	}
	d.reset()
	if len(s.next.ids) >= s.awaited {
		s.work.Signal()
	}
}

// end makes run return once all calls are settled.
func (s *settler) end() {
	s.mu.Lock()
	s.ended = true
	s.work.Signal()
	s.mu.Unlock()
}

func (s *settler) run() {
	c := s.stream.conn
	defer c.server.wg.Done()
	var group deferred
	for s.take(&group) {
		began := time.Now()
		if instead := c.deferrer.Settle(group.tags, group.arrived); instead != nil {
			group.replace(instead, c.server.o.MaxFrameBytes)
		}
		s.setTarget(&group, time.Since(began))
		c.server.counters.bytesOut.Add(uint64(len(group.responses)))
		group.responses = s.stream.out.sendSwap(group.responses, len(group.ids))
		for range group.ids {
			c.release(0, 0) // tryDefer has already released the request's size and weight
		}
	}
}

// setTarget sets the size that the next group waits for: the calls of the group that has just been
// settled, plus those that have accumulated since. The argument took is the duration of that
// Settle. setTarget must run before the responses of the group are sent, or callers that return
// quickly would be counted twice.
func (s *settler) setTarget(group *deferred, took time.Duration) {
	s.mu.Lock()
	s.target = 0
	if took >= minSettleToJoin {
		s.target = min(len(group.ids)+len(s.next.ids), maxJoinTarget)
	}
	s.mu.Unlock()
}

// take waits for the next group and swaps it with the finished one. It returns false if the stream
// has ended and no calls remain.
func (s *settler) take(group *deferred) bool {
	group.reset()
	s.mu.Lock()
	defer s.mu.Unlock()

	s.awaitLocked(1)
	if s.skips > 0 {
		s.skips--
	} else if len(s.next.ids) < s.target && !s.ended {
		s.timer.Reset(maxJoinWait)
		s.awaitLocked(s.target)
		s.timer.Stop()
		if len(s.next.ids) >= s.target {
			s.nextSkips = minJoinSkips
		} else {
			s.skips = s.nextSkips
			s.nextSkips = min(2*s.nextSkips, maxJoinSkips)
		}
	}
	s.next, *group = *group, s.next
	return len(group.ids) > 0
}

// awaitLocked waits until the next group has n calls or the stream ends. If n > 1, the timer also
// ends the wait.
func (s *settler) awaitLocked(n int) {
	s.awaited = n
	s.isTimedOut = false
	hasTimer := n > 1
	for len(s.next.ids) < n && !s.ended && !(hasTimer && s.isTimedOut) {
		s.work.Wait()
	}
	s.awaited = 1
}
