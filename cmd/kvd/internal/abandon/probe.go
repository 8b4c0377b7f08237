package abandon

import (
	"io"
	"sync"
	"sync/atomic"
	"time"
)

// ProbeBytes is how much of its replies a session keeps for probes. A direct client needs one. A
// proxy needs one to get a reset from its client, one to notice that, and perhaps one more to pass
// it on.
const ProbeBytes = 4

const (
	// testInterval is how long the result of a test holds. It bounds the system calls of a pipeline
	// with very short steps.
	testInterval  = 2 * time.Millisecond
	replyInterval = 100 * time.Millisecond
	// proxyTime is added to the wait for each probe after a FIN. The kernel knows the round trip
	// only as far as a proxy.
	proxyTime = 25 * time.Millisecond
	// A healthy pipeline must lose little time. Without a new FIN, the node therefore waits for
	// probes only after a step of at least slowStep and slowStepTrips round trips. It sends
	// slowStepProbes, and allows a proxy only 1/proxyShare of that step for each.
	slowStep       = 50 * time.Millisecond
	slowStepTrips  = 40
	slowStepProbes = 2
	proxyShare     = 50
)

// prober tests whether the client of postponed commands has gone.
//
// A FIN does not tell, because a script may half-close its connection and go on reading. Nor does
// the lack of one, because it may wait behind a full receive window. But a closed socket answers
// data with a reset, and an open or half-closed one does not. A probe is therefore one byte of a
// reply that the session has not sent yet.
type prober struct {
	testedAt     atomic.Int64  // by clock; when data was last sent to test the client
	isHalfClosed atomic.Bool   // it has passed one after its FIN
	repliedAt    time.Duration // by clock; see NeedsReplies

	mu      sync.Mutex // held during a test
	w       io.Writer
	reserve [ProbeBytes]byte
	// The session has offered reserve[:offered], of which reserve[:sent] has been sent.
	offered, sent int
}

// verdict is what the state of a socket says about its client.
type verdict int

const (
	present       verdict = iota
	gone                  // the connection has been reset
	mayHaveClosed         // a FIN has arrived, which no probe has followed
	mayHideClose          // a close may be behind unread data, or follow a half-close
)

// judge decides by the state of a socket whose client was last tested a time ago.
//
// If a close could be hidden, replies are sent after each step of a postponed pipeline. They are
// probes too, whose reset the next test finds. Only after a slow step is it worth waiting for one.
func judge(s socketState, ago time.Duration, isHalfClosed bool) verdict {
	wasSlow := ago >= max(slowStep, slowStepTrips*s.roundTrip)
	switch {
	case s.isReset:
		return gone
	case s.isBlocked: // closing a socket with unread data resets it at once
		return present
	case s.isClosed && !isHalfClosed:
		return mayHaveClosed
	case wasSlow && (s.isClosed || s.unread > 0):
		return mayHideClose
	}
	return present
}

// IsTestDue reports whether commands are postponed, and their client has not just been tested.
func (c *Conn) IsTestDue() bool {
	return c.IsPostponed() && c.expects() != NoReplies && c.sinceTest() >= testInterval
}

func (c *Conn) sinceTest() time.Duration {
	return clock() - time.Duration(c.prober.testedAt.Load())
}

func (c *Conn) verdict() verdict {
	return judge(inspect(c.Conn), c.sinceTest(), c.prober.isHalfClosed.Load())
}

// HasGone reports whether the client of postponed commands has reset its connection. It may send
// probes, and wait for them. The session must then send its replies if NeedsReplies is true.
func (c *Conn) HasGone() bool {
	switch c.test() {
	case gone:
		c.report()
		return true
	case present: // after mayHaveClosed, the next write must test again
		c.prober.testedAt.Store(int64(clock()))
	}
	return false
}

// NeedsReplies reports whether the replies to postponed commands must be sent now. They continue
// the test of a client whose close could be hidden. Any other client gets them every replyInterval,
// which restarts its read timeout. Only the session may call it.
func (c *Conn) NeedsReplies() bool {
	s, now := inspect(c.Conn), clock()
	isDue := s.isClosed || s.unread > 0 || now-c.prober.repliedAt >= replyInterval
	if isDue {
		c.prober.repliedAt = now
	}
	return isDue
}

// hasStoppedWaiting is like HasGone, for a write that is about to begin. If a FIN cannot be tested,
// it refuses the write too: an error costs a client that is still reading only a retry, whereas the
// write could undo an acknowledged one. That takes a reply in which to report the error.
func (c *Conn) hasStoppedWaiting() bool {
	v := c.test()
	return v == gone || (v == mayHaveClosed && c.expects() == AllReplies)
}

// test returns gone or present, or mayHaveClosed if there is nothing to send.
func (c *Conn) test() verdict {
	if !c.IsTestDue() {
		return present
	}

	p := &c.prober
	p.mu.Lock()
	defer p.mu.Unlock()

	switch v := c.verdict(); {
	case v == gone, v == mayHaveClosed && p.sent == p.offered:
		return v
	case v == mayHaveClosed:
		for p.sent < p.offered {
			if !c.probe(proxyTime) {
				return gone
			}
		}
		p.isHalfClosed.Store(true)
	case v == mayHideClose:
		extra := min(c.sinceTest()/proxyShare, proxyTime)
		// The last byte is kept for a FIN. After that test, it serves a busy proxy, which may have
		// passed on all probes in one write, and notices the reset only in the next.
		available := p.offered - p.sent
		if !p.isHalfClosed.Load() {
			available--
		}
		for range min(slowStepProbes, available) {
			if !c.probe(extra) {
				return gone
			}
		}
	}
	return present
}

// probe sends a byte, waits for two round trips and extra, and reports whether no reset has come.
// c.prober.mu must be held.
func (c *Conn) probe(extra time.Duration) bool {
	p := &c.prober
	p.sent++
	if _, err := p.w.Write(p.reserve[p.sent-1 : p.sent]); err != nil {
		return false
	}

	s := inspect(c.Conn)
	for end := clock() + 2*s.roundTrip + extra; !s.isReset && clock() < end; s = inspect(c.Conn) {
		time.Sleep(min(pollInterval, end-clock()))
	}
	if !s.isReset { // otherwise the next attempt of a refused write would pass without a test
		p.testedAt.Store(int64(clock()))
	}
	return !s.isReset
}

// Offer lets tests write the first of the unsent replies to w. The session must not use w before it
// calls Withdraw. An offer that is still open keeps the bytes that it has sent, so replies must
// begin with those.
func (c *Conn) Offer(w io.Writer, replies []byte) {
	p := &c.prober
	p.mu.Lock()
	defer p.mu.Unlock()
	p.w = w
	p.offered = copy(p.reserve[:], replies)
}

// SendOffered sends the offered bytes that tests have not used.
func (c *Conn) SendOffered() (err error) {
	p := &c.prober
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.sent < p.offered {
		_, err = p.w.Write(p.reserve[p.sent:p.offered])
		p.sent = p.offered
	}
	return err
}

// Withdraw ends an offer, and returns how many of its bytes have been sent.
func (c *Conn) Withdraw() (sent int) {
	p := &c.prober
	p.mu.Lock()
	defer p.mu.Unlock()
	sent = p.sent
	p.offered = 0
	p.sent = 0
	return sent
}
