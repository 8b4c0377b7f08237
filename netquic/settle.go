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
	// response to dst. The response is sent after a later call to Settle that includes tag. If ok
	// is false, the request goes to Call.
	TryDefer(req, dst []byte) (resp []byte, tag byte, ok bool)
	// Settle blocks until the responses to the requests with the given tags and arrival times may
	// be sent. A non-nil result replaces all of these responses. Calls are sequential for each
	// stream, and are not canceled when clients or connections go away. The slices are valid only
	// during the call.
	Settle(tags []byte, arrived []time.Time) (instead []byte)
}

// deferred are calls of one lane whose answers wait for Settle.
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

// reset empties it and keeps its memory, unless that is much.
func (d *deferred) reset() {
	if cap(d.responses) > retainBufferBytes || cap(d.ids) > retainBufferBytes/responseBytes {
		*d = deferred{}
	}
	d.ids, d.tags, d.arrived = d.ids[:0], d.tags[:0], d.arrived[:0]
	d.responses = d.responses[:0]
}

// replace gives all calls the same answer.
func (d *deferred) replace(answer []byte, maxBytes int) {
	d.responses = d.responses[:0]
	for _, id := range d.ids {
		start := len(d.responses)
		d.responses = append(openResponse(d.responses, id, statusOK), answer...)
		d.responses = finish(d.responses, start, id, maxBytes)
	}
}

// settler settles what was deferred on one lane: a group at a time, while the next one gathers.
//
// Callers who ask again when they are answered would stay two groups for ever, each gathering while
// the other is settled, and every group costs a sync, packets and waking threads. So the next group
// waits for those just answered to join it, as long as that works and the last one took long.
// Durable PUTs over loopback by 8, 16 and 64 callers, in turn, twice, in thousands a second: 17.7
// 18.2, 31.9 34.0, 95.5 95.2 without; 20.0 20.1, 36.4 37.5, 102 101 with it.
type settler struct {
	l *serverStream

	mu     sync.Mutex
	work   sync.Cond
	next   deferred
	enough int  // take is waiting for so many calls
	late   bool // and has waited long enough
	ended  bool // no more will come

	// Of the goroutine that runs.
	target    int // calls answered last, and those gathered by then: maxJoinTarget at most
	timer     *time.Timer
	skips     int // groups that will not wait, since one did in vain
	nextSkips int // so many the next time
}

const (
	// The longest wait for those just answered; where nothing else runs, timers come after 1 ms.
	maxJoinWait = 300 * time.Microsecond
	// So many are enough: 128 and 256 callers who wait for all get 7 and 12 % fewer answers.
	maxJoinTarget = 64
	// What takes less to settle is done for each group as it has come: handing the log to the
	// operating system, say, and not a sync.
	minSettleToJoin = 50 * time.Microsecond
	// Groups between two that wait in vain: this many, and twice as many each time up to the other.
	minJoinSkips = 16
	maxJoinSkips = 256
)

func newSettler(l *serverStream) *settler {
	s := &settler{l: l, enough: 1, nextSkips: minJoinSkips}
	s.work.L = &s.mu
	s.timer = time.AfterFunc(time.Hour, s.onTimeout)
	s.timer.Stop()
	return s
}

// onTimeout may come when take waits for another group already. That one then counts as in vain.
func (s *settler) onTimeout() {
	s.mu.Lock()
	s.late = true
	s.work.Signal()
	s.mu.Unlock()
}

// add takes the calls of a read batch, and leaves d empty.
func (s *settler) add(d *deferred) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.next.ids) == 0 {
		s.next, *d = *d, s.next
	} else {
		s.next.add(d)
	}
	d.reset()
	if len(s.next.ids) >= s.enough {
		s.work.Signal()
	}
}

// end lets run return when everything is settled.
func (s *settler) end() {
	s.mu.Lock()
	s.ended = true
	s.work.Signal()
	s.mu.Unlock()
}

func (s *settler) run() {
	c := s.l.c
	defer c.s.wg.Done()
	var group deferred
	for s.take(&group) {
		began := time.Now()
		if instead := c.s.deferrer.Settle(group.tags, group.arrived); instead != nil {
			group.replace(instead, c.s.o.MaxFrameBytes)
		}
		s.setTarget(&group, time.Since(began))
		c.s.counters.bytesOut.Add(uint64(len(group.responses)))
		group.responses = s.l.out.sendSwap(group.responses, len(group.ids))
		for range group.ids {
			c.release(0)
		}
	}
}

// setTarget notes how many the next group waits for, before the callers of this one, which took so long
// to settle, are answered and some of them are back.
func (s *settler) setTarget(group *deferred, took time.Duration) {
	s.mu.Lock()
	s.target = 0
	if took >= minSettleToJoin {
		s.target = min(len(group.ids)+len(s.next.ids), maxJoinTarget)
	}
	s.mu.Unlock()
}

// take replaces a group that is done by the one that has gathered. It waits for one, and returns
// false when none will come.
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

// awaitLocked waits for n calls.
func (s *settler) awaitLocked(n int) {
	s.enough, s.late = n, false
	for len(s.next.ids) < n && !s.ended && !(s.late && n > 1) {
		s.work.Wait()
	}
	s.enough = 1
}
