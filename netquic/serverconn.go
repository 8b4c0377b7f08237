package netquic

import (
	"context"
	"errors"
	"io"
	"sync"
	"sync/atomic"
	"time"

	"github.com/quic-go/quic-go"

	"kvd/lsm/budget"
)

// serverConn is the server side of one client connection.
type serverConn struct {
	// Immutable after newServerConn.
	s         *Server
	qc        *quic.Conn
	ctx       context.Context // canceled when the connection closes
	number    uint64          // increases in the order in which connections are accepted
	admission *admission
	account   *budget.Account
	memory    *budget.Lease // of account; holds requests in flight and unsent responses
	isTimed   bool          // the protocol is timedProtocol
	epoch     time.Time     // the zero of the clock that the client sees
	reports   *time.Timer   // calls reportClock

	// Set once, by login, which each stream calls before it serves its first request.
	loginOnce sync.Once
	loginErr  error
	handlers
	user     string      // see Weigher
	hasLogin atomic.Bool // an Authenticator has returned the handlers

	// Safe for concurrent use.
	calls      atomic.Int64 // admitted calls that are queued for or in Call, Settle or Start
	bytes      atomic.Int64 // total size of their requests
	lastActive atomic.Int64 // when bytes last arrived, in Unix nanoseconds

	gate responseGate // bounds the responses of Handler.Call and Starter.Start

	mu      sync.Mutex
	streams []*serverStream
	ended   bool // endStreams was called, so new streams are closed immediately
}

func newServerConn(s *Server, qc *quic.Conn) *serverConn {
	c := &serverConn{s: s, qc: qc, ctx: qc.Context(), number: s.counters.accepted.Load()}
	c.admission = admissionOf(qc)
	c.isTimed = qc.ConnectionState().TLS.NegotiatedProtocol == timedProtocol
	c.epoch = time.Now()
	c.reports = stoppedTimer(c.reportClock)
	c.account = c.newAccount()
	c.memory = c.account.NewLease()
	c.lastActive.Store(time.Now().UnixNano())
	c.gate.init(min(s.o.MaxInFlightBytes/responseShare, s.sizes.responseBytes))
	return c
}

// run accepts the client's streams until the connection closes.
func (c *serverConn) run() {
	defer c.s.wg.Done()
	if c.isTimed {
		c.reports.Reset(reportInterval)
		defer c.reports.Stop()
	}

	for n := 0; ; n++ {
		stream, err := c.qc.AcceptStream(context.Background())
		if err != nil {
			break
		}

		if n > 0 {
			c.s.account.Charge(streamBytes)
			defer c.s.account.Release(streamBytes)
		}

		l := newServerStream(c, stream)
		c.mu.Lock()
		c.streams = append(c.streams, l)
		ended := c.ended
		c.mu.Unlock()

		if ended {
			l.out.close()
		}

		c.s.wg.Add(2)
		go l.read()
		go l.write()
	}

	<-c.ctx.Done()
	c.gate.end()
	c.account.Close()
	c.s.counters.closed.count(context.Cause(c.ctx))
	c.s.removeConn(c)
}

func (c *serverConn) close(reason Reason, detail string) {
	if detail == "" {
		detail = reason.String()
	}
	c.qc.CloseWithError(quic.ApplicationErrorCode(reason), detail)
}

// endStreams closes all streams after their queued responses have been written. The client then
// knows that every request without a response was not executed. endStreams reports whether the
// connection has any streams.
func (c *serverConn) endStreams() bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.ended = true
	for _, l := range c.streams {
		l.out.close()
	}
	return len(c.streams) > 0
}

// admit counts a call as in flight. It returns false if the call would exceed MaxInFlight or
// MaxInFlightBytes, unless it is the only call of the connection. Anonymous clients have a lower
// limit. It also returns false if the budget has no room for weight.
func (c *serverConn) admit(bytes, weight int) bool {
	if !c.memory.TryAdd(callBytes + weight) {
		return false
	}

	calls := c.calls.Add(1)
	held := c.bytes.Add(int64(bytes))
	held += c.gate.held.Load()
	if calls == 1 || (calls <= int64(c.s.o.MaxInFlight) && held <= c.s.o.MaxInFlightBytes &&
		(calls <= maxAnonymousCalls || !c.isAnonymous())) {
		c.s.enter()
		c.s.counters.inFlight.Add(1)
		return true
	}

	c.calls.Add(-1)
	c.bytes.Add(-int64(bytes))
	c.memory.Remove(callBytes + weight)
	return false
}

func (c *serverConn) release(bytes, weight int) {
	c.memory.Remove(callBytes + weight)
	c.calls.Add(-1)
	c.bytes.Add(-int64(bytes))
	c.s.counters.inFlight.Add(-1)
	c.s.leave()
}

// serverStream serves one long-lived stream of requests. Its reader goroutine parses each request
// and offers it to Handler.TryCall, Deferrer.TryDefer and Starter.Starts, in that order. A request
// that all of them decline goes to a worker. The settler goroutine releases deferred responses, and
// the writer goroutine sends all responses.
type serverStream struct {
	c   *serverConn
	qs  *quic.Stream
	in  *frameReader
	out *groupWriter

	transit atomic.Int64 // of the last clock report, and never negative

	// Owned by the reader goroutine.
	responses []byte   // responses of the current read batch that are not queued yet
	count     int      // number of frames in responses
	deferred  deferred // deferred calls of the current read batch
	settler   *settler // nil until the first call is deferred
	starting  starting // calls of the current read batch that await Starter.Start
	slow      frameTimer
	loggedIn  bool       // serverConn.login has succeeded for this stream
	weight    int        // of the current request, unless large holds it
	large     largeFrame // the reservation of the current request, if it is large
}

func newServerStream(c *serverConn, stream *quic.Stream) *serverStream {
	l := &serverStream{c: c, qs: stream}
	l.in = newFrameReader(stream, serverSide, c.s.o.MaxFrameBytes)
	l.in.retainBytes = c.s.sizes.bufferBytes
	l.in.busyBytes = min(readBufferBytes, l.in.retainBytes)
	l.out = newGroupWriter(stream, &c.calls)
	l.out.account = c.account
	l.out.memory = c.memory
	l.out.retainBytes = l.in.retainBytes
	l.out.limit = c.s.o.FrameTimeout
	l.out.stall = stoppedTimer(func() { c.close(ReasonSlowReader, "") })
	l.slow.limit = c.s.o.FrameTimeout
	l.slow.timer = stoppedTimer(func() { c.close(ReasonSlowFrame, "") })
	return l
}

func stoppedTimer(f func()) *time.Timer {
	t := time.AfterFunc(time.Hour, f)
	t.Stop()
	return t
}

func (l *serverStream) write() {
	defer l.c.s.wg.Done()
	if err := l.out.run(); err != nil {
		l.out.stall.Stop()
		l.qs.CancelRead(0) // stop reading requests that cannot get a response
	}
}

// read runs the reader goroutine.
func (l *serverStream) read() {
	defer l.c.s.wg.Done()
	defer l.slow.timer.Stop()
	defer func() {
		if l.settler != nil {
			l.settler.end()
		}
	}()
	defer l.large.release()

	for {
		wasSkipping := l.in.skip > 0
		var n int
		var err error
		if l.isLargeFrameNext() {
			err = l.receiveLarge()
		} else {
			n, err = l.in.fill()
		}

		if err != nil {
			l.ended(err)
			return
		}

		l.c.s.counters.bytesIn.Add(uint64(n))
		now := time.Now()
		l.c.lastActive.Store(now.UnixNano())
		if err := l.batch(now); err != nil {
			var fe *FrameError
			if errors.As(err, &fe) {
				l.c.close(fe.Reason, fe.Detail)
			} else { // outside batch, so that Shutdown does not wait for the delay
				l.c.refuse(err)
			}
			l.out.abort()
			return
		}

		if l.in.skip > 0 {
			l.paceDiscard(n)
		} else if wasSkipping {
			l.c.admission.isDiscarding.Store(false)
		}
	}
}

// ended handles the end of the client's side of the stream.
func (l *serverStream) ended(err error) {
	switch {
	case !errors.Is(err, io.EOF):
		l.out.abort()
	case l.in.partial() > 0:
		l.out.abort()
		l.c.close(ReasonTruncated, "")
	default:
		l.out.close() // responses of calls that are still running are dropped
	}
}

// maxBatchDelay limits how long calls that await Settle or Start wait for the rest of their read
// batch.
const maxBatchDelay = 200 * time.Microsecond

// batch handles all complete frames in the read buffer. It queues the immediate responses together,
// and passes the deferred ones to the settler. It returns a *FrameError or the error of the login.
func (l *serverStream) batch(now time.Time) error {
	s := l.c.s
	s.enter()
	defer s.leave()

	draining := s.draining.Load()
	var calls, inline uint64
	for frames := 1; ; frames++ {
		f, ok, err := l.in.next()
		if err != nil {
			l.start()
			l.settle() // calls that were already executed must still be settled
			return err
		}
		if !ok {
			break
		}

		l.slow.stop()
		if err := l.login(f); err != nil {
			return err
		}

		l.count++
		began, isTimely := l.arrive(f, now)
		switch {
		case draining:
			s.counters.drained.Add(1)
			l.responses = appendStatus(l.responses, f.id, statusDraining)

		case !isTimely:
			l.expire(f)

		default:
			calls++
			switch {
			case l.tryCall(f):
				inline++
			case !l.admit(f):
				calls--
				s.counters.overloaded.Add(1)
				l.responses = appendStatus(l.responses, f.id, statusOverloaded)
			case l.tryDefer(f, now):
				inline++
				l.count--
			case l.tryStart(f, began):
				l.count--
			default:
				l.dispatch(f, began)
				l.count--
			}
		}

		l.large.release()
		if len(l.responses) >= l.in.busyBytes {
			l.flush()
		}

		// The rest of the batch may be slow. Read the clock only at every 16th frame.
		if frames%16 == 0 && len(l.deferred.ids)+len(l.starting.reqs) > 0 &&
			time.Since(now) > maxBatchDelay {
			l.start()
			l.settle()
		}
	}

	l.flush()
	l.start()
	l.settle()
	l.slow.update(l.in.partial())
	if calls > 0 {
		s.counters.calls.Add(calls)
	}
	if inline > 0 {
		s.counters.inline.Add(inline)
	}
	return l.checkPartial()
}

// admit counts a request as in flight, or returns false.
func (l *serverStream) admit(f frame) bool {
	l.weight = 0
	if l.large.account == nil {
		l.weight = l.c.weigh(kindOf(f.body), len(f.body))
	}
	return l.c.admit(len(f.body), l.weight)
}

// expire responds to a request that arrive has refused. It does not count a greeting as expired.
func (l *serverStream) expire(f frame) {
	if _, hasToken := tokenOf(f); len(f.body) > 0 && !hasToken {
		l.c.s.counters.expired.Add(1)
	}
	l.responses = appendStatus(l.responses, f.id, statusExpired)
}

// tryCall offers a request to Handler.TryCall, which appends its response directly to l.responses.
func (l *serverStream) tryCall(f frame) bool {
	start := len(l.responses)
	head := openResponse(l.responses, f.id, statusOK)
	resp, ok := l.c.handler.TryCall(f.body, head)
	if !ok {
		l.responses = head[:start]
		return false
	}
	l.responses = finish(resp, start, f.id, l.c.s.o.MaxFrameBytes)
	return true
}

// tryDefer offers an admitted request to Deferrer.TryDefer, which appends its response directly to
// the responses that wait for Settle.
func (l *serverStream) tryDefer(f frame, now time.Time) bool {
	d := l.c.deferrer
	if d == nil {
		return false
	}

	w := &l.deferred
	start := len(w.responses)
	head := openResponse(w.responses, f.id, statusOK)
	resp, tag, ok := d.TryDefer(f.body, head)
	if !ok {
		w.responses = head[:start]
		return false
	}

	w.responses = finish(resp, start, f.id, l.c.s.o.MaxFrameBytes)
	w.ids = append(w.ids, f.id)
	w.tags = append(w.tags, tag)
	w.arrived = append(w.arrived, now)
	l.c.bytes.Add(-int64(len(f.body))) // the request is not retained
	l.c.memory.Remove(l.weight)
	return true
}

// settle passes the deferred calls of the current batch to the settler, starting it if needed.
func (l *serverStream) settle() {
	if len(l.deferred.ids) == 0 {
		return
	}
	if l.settler == nil {
		l.settler = newSettler(l)
		l.c.s.wg.Add(1)
		go l.settler.run()
	}
	l.settler.add(&l.deferred)
}

// finish completes the response that openResponse began at resp[start:]. It replaces a response
// that exceeds maxBytes with statusTooLarge.
func finish(resp []byte, start int, id uint64, maxBytes int) []byte {
	if len(resp) < start+responseBytes {
		panic("netquic: the handler did not append its response to dst")
	}
	if len(resp)-start > maxBytes {
		return appendStatus(resp[:start], id, statusTooLarge)
	}
	closeResponse(resp, start)
	return resp
}

// dispatch passes an admitted request to a worker.
func (l *serverStream) dispatch(f frame, began time.Time) {
	j := newJob(l, f)
	if l.large.account != nil && l.in.isBufferSpent() {
		j.req = f.body
	} else {
		j.req = append(j.req[:0], f.body...)
	}
	j.ctx.parent = l.c.ctx
	j.ctx.job = j
	j.ctx.deadline = l.handOver(j, f, began)
	j.ctx.lease.Reset(l.c.account)
	l.c.s.workers.start(j)
}

// handOver passes the reservation of a large request to its job, and returns the request's
// deadline. The time that such a request has waited for memory counts toward its timeout.
func (l *serverStream) handOver(j *job, f frame, began time.Time) time.Time {
	if l.large.account != nil {
		j.large = l.large
		l.large = largeFrame{}
		if j.large.began.Before(began) {
			began = j.large.began
		}
	}
	return deadlineOf(f, began)
}

// deadlineOf returns the deadline of a request whose timeout starts at began.
func deadlineOf(f frame, began time.Time) time.Time { return began.Add(fromMillis(f.millis)) }

func (l *serverStream) flush() {
	if len(l.responses) == 0 {
		return
	}
	l.c.s.counters.bytesOut.Add(uint64(len(l.responses)))
	l.responses = l.out.sendSwap(l.responses, l.count)
	l.count = 0
	if cap(l.responses) > l.in.retainBytes {
		l.responses = nil
	}
}
