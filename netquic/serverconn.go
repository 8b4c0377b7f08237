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
	server    *Server
	qc        *quic.Conn
	ctx       context.Context // canceled when the connection closes
	number    uint64          // increases in the order in which connections are accepted
	admission *admission      // its accounting in the server; see server.go
	account   *budget.Account
	memory    *budget.Lease // of account; holds requests in flight and unsent responses
	isTimed   bool          // the protocol has timed requests; see arrival.go
	epoch     time.Time     // the zero of the clock that the client sees
	reports   *time.Timer   // calls reportClock

	// Set once, by login, which each stream calls before it serves its first request.
	loginOnce sync.Once
	loginErr  error
	handlers              // the connection's Handler and the optional interfaces that it implements
	user      string      // see Weigher
	hasLogin  atomic.Bool // an Authenticator has returned the handlers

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
	c := &serverConn{server: s, qc: qc, ctx: qc.Context(), number: s.counters.accepted.Load()}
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
	defer c.server.wg.Done()
	if c.isTimed {
		c.reports.Reset(reportInterval)
		defer c.reports.Stop()
	}

	for n := 0; ; n++ {
		qs, err := c.qc.AcceptStream(context.Background())
		if err != nil {
			break
		}

		if n > 0 { // connectionBytes includes the first stream
			c.server.account.Charge(streamBytes)
			// The charge lasts until the connection closes.
			defer c.server.account.Release(streamBytes)
		}

		stream := newServerStream(c, qs)
		c.mu.Lock()
		c.streams = append(c.streams, stream)
		ended := c.ended
		c.mu.Unlock()

		if ended {
			stream.out.close()
		}

		c.server.wg.Add(2)
		go stream.read()
		go stream.write()
	}

	<-c.ctx.Done()
	c.gate.end()
	c.account.Close()
	c.server.counters.closed.count(context.Cause(c.ctx))
	c.server.removeConn(c)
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
	for _, stream := range c.streams {
		stream.out.close()
	}
	return len(c.streams) > 0
}

// admit counts a call as in flight. It returns false if the call would exceed MaxInFlight or
// MaxInFlightBytes, unless it is the only call of the connection. Anonymous clients have a lower
// limit. It also returns false if the budget has no room for the request's weight; see Weigher.
func (c *serverConn) admit(bytes, weight int) bool {
	if !c.memory.TryAdd(callBytes + weight) {
		return false
	}

	calls := c.calls.Add(1)
	held := c.bytes.Add(int64(bytes))
	held += c.gate.held.Load()
	fits := calls <= int64(c.server.o.MaxInFlight) && held <= c.server.o.MaxInFlightBytes
	if fits && calls > maxAnonymousCalls {
		fits = !c.isAnonymous()
	}
	if calls == 1 || fits {
		c.server.enter()
		c.server.counters.inFlight.Add(1)
		return true
	}

	c.calls.Add(-1)
	c.bytes.Add(-int64(bytes))
	c.memory.Remove(callBytes + weight)
	return false
}

// release undoes admit when a call has ended. For a deferred call, both arguments are 0, because
// tryDefer has already returned its size and its weight.
func (c *serverConn) release(bytes, weight int) {
	c.memory.Remove(callBytes + weight)
	c.calls.Add(-1)
	c.bytes.Add(-int64(bytes))
	c.server.counters.inFlight.Add(-1)
	c.server.leave()
}

// serverStream serves one long-lived stream of requests. Its reader goroutine parses each request,
// and tries these ways to serve it, in order:
//
//  1. Handler.TryCall responds immediately.
//  2. Deferrer.TryDefer executes the call, but its response is deferred until Settle has returned,
//     for example after a sync. The settler goroutine calls Settle; see settle.go.
//  3. Starter.Start starts the call, which responds later.
//  4. A worker goroutine runs Handler.Call.
//
// The writer goroutine sends all responses.
//
// The requests that one read from the stream yields form a read batch. Their immediate responses,
// their deferred calls and their started calls are each passed on together.
type serverStream struct {
	conn *serverConn
	qs   *quic.Stream
	in   *frameReader
	out  *groupWriter

	transit atomic.Int64 // the transit time in the last clock report (arrival.go); never negative

	// Owned by the reader goroutine.
	responses     []byte   // responses of the current read batch that are not queued yet
	responseCount int      // number of frames in responses
	deferred      deferred // deferred calls of the current read batch
	settler       *settler // nil until the first call is deferred
	starting      starting // calls of the current read batch that await Starter.Start
	frameTimer    frameTimer
	loggedIn      bool       // serverConn.login has succeeded for this stream
	weight        int        // of the current request (see Weigher), unless large holds it
	large         largeFrame // the reservation of the current request, if it is large
}

func newServerStream(c *serverConn, qs *quic.Stream) *serverStream {
	stream := &serverStream{conn: c, qs: qs}
	stream.in = newFrameReader(qs, serverSide, c.server.o.MaxFrameBytes)
	stream.in.retainBytes = c.server.sizes.bufferBytes
	stream.in.busyBytes = min(readBufferBytes, stream.in.retainBytes)

	stream.out = newGroupWriter(qs, &c.calls)
	stream.out.account = c.account
	stream.out.memory = c.memory
	stream.out.retainBytes = stream.in.retainBytes
	stream.out.writeTimeout = c.server.o.FrameTimeout
	stream.out.stallTimer = stoppedTimer(func() { c.close(ReasonSlowReader, "") })

	stream.frameTimer.limit = c.server.o.FrameTimeout
	stream.frameTimer.timer = stoppedTimer(func() { c.close(ReasonSlowFrame, "") })
	return stream
}

// stoppedTimer returns a timer that does not run f until it is reset.
func stoppedTimer(f func()) *time.Timer {
	t := time.AfterFunc(time.Hour, f)
	t.Stop()
	return t
}

func (stream *serverStream) write() {
	defer stream.conn.server.wg.Done()
	if err := stream.out.run(); err != nil {
		stream.out.stallTimer.Stop()
		stream.qs.CancelRead(0) // stop reading requests that cannot get a response
	}
}

// read runs the reader goroutine.
func (stream *serverStream) read() {
	defer stream.conn.server.wg.Done()
	defer stream.frameTimer.timer.Stop()
	defer func() {
		if stream.settler != nil {
			stream.settler.end()
		}
	}()
	defer stream.large.release()

	for {
		wasSkipping := stream.in.skip > 0
		var n int
		var err error
		if stream.isLargeFrameNext() {
			err = stream.receiveLarge()
		} else {
			n, err = stream.in.fill()
		}

		if err != nil {
			stream.handleReadError(err)
			return
		}

		stream.conn.server.counters.bytesIn.Add(uint64(n))
		now := time.Now()
		stream.conn.lastActive.Store(now.UnixNano())
		if err := stream.handleBatch(now); err != nil {
			var fe *frameError
			if errors.As(err, &fe) {
				stream.conn.close(fe.reason, fe.detail)
			} else {
				// The login has failed. Its refusal is delayed, and that happens outside
				// handleBatch so that Shutdown does not wait for it.
				stream.conn.refuse(err)
			}
			stream.out.abort()
			return
		}

		if stream.in.skip > 0 { // a request that receiveLarge has refused is still arriving
			stream.paceDiscard(n)
		} else if wasSkipping {
			stream.conn.admission.isDiscarding.Store(false)
		}
	}
}

// handleReadError handles the end of the client's side of the stream.
func (stream *serverStream) handleReadError(err error) {
	switch {
	case !errors.Is(err, io.EOF):
		stream.out.abort()
	case stream.in.partial() > 0:
		stream.out.abort()
		stream.conn.close(ReasonTruncated, "")
	default:
		stream.out.close() // responses of calls that are still running are dropped
	}
}

// maxBatchDelay limits how long calls that await Settle or Start wait for the rest of their read
// batch.
const maxBatchDelay = 200 * time.Microsecond

// handleBatch handles all complete frames in the read buffer. It queues the immediate responses
// together, and passes the deferred ones to the settler. It returns a *frameError or the error of
// the login.
func (stream *serverStream) handleBatch(now time.Time) error {
	s := stream.conn.server
	s.enter()
	defer s.leave()

	draining := s.draining.Load()
	var calls, inline uint64
	for frames := 1; ; frames++ {
		f, ok, err := stream.in.next()
		if err != nil {
			stream.flushStarting()
			stream.flushDeferred() // calls that were already executed must still be settled
			return err
		}
		if !ok {
			break
		}

		stream.frameTimer.stop()
		if err := stream.login(f); err != nil {
			return err
		}

		stream.responseCount++ // taken back below if the response is not immediate
		began, isTimely := stream.checkArrival(f, now)
		switch {
		case draining:
			s.counters.drained.Add(1)
			stream.responses = appendStatus(stream.responses, f.id, statusDraining)

		case !isTimely:
			stream.expire(f)

		default:
			// Each case offers the request to one way of serving it, the cheapest first. A call
			// that outlasts TryCall holds resources, so it must be admitted before the others.
			calls++
			switch {
			case stream.tryCall(f):
				inline++
			case !stream.admit(f):
				calls--
				s.counters.overloaded.Add(1)
				stream.responses = appendStatus(stream.responses, f.id, statusOverloaded)
			case stream.tryDefer(f, now):
				inline++
				stream.responseCount--
			case stream.tryStart(f, began):
				stream.responseCount--
			default:
				stream.dispatch(f, began)
				stream.responseCount--
			}
		}

		stream.large.release()
		if len(stream.responses) >= stream.in.busyBytes {
			stream.flushResponses()
		}

		// The rest of the batch may be slow, so the collected calls must not wait for all of it. To
		// save time, the clock is read only at every 16th frame.
		if frames%16 == 0 && len(stream.deferred.ids)+len(stream.starting.reqs) > 0 &&
			time.Since(now) > maxBatchDelay {
			stream.flushStarting()
			stream.flushDeferred()
		}
	}

	stream.flushResponses()
	stream.flushStarting()
	stream.flushDeferred()
	stream.frameTimer.update(stream.in.partial())
	if calls > 0 {
		s.counters.calls.Add(calls)
	}
	if inline > 0 {
		s.counters.inline.Add(inline)
	}
	return stream.checkPartial() // limits the incomplete frame of an anonymous client
}

// admit counts a request as in flight, or returns false. A large request has already reserved its
// weight; see largeframe.go.
func (stream *serverStream) admit(f frame) bool {
	stream.weight = 0
	if stream.large.account == nil {
		stream.weight = stream.conn.weigh(kindOf(f.body), len(f.body))
	}
	return stream.conn.admit(len(f.body), stream.weight)
}

// expire responds to a request that has arrived after its deadline; see checkArrival. Pings and
// greetings, with which a client logs in, have a zero timeout on purpose, so they are not counted
// as expired. Their body is empty or holds a token.
func (stream *serverStream) expire(f frame) {
	if _, hasToken := tokenOf(f); len(f.body) > 0 && !hasToken {
		stream.conn.server.counters.expired.Add(1)
	}
	stream.responses = appendStatus(stream.responses, f.id, statusExpired)
}

// tryCall offers a request to Handler.TryCall, which appends its response directly to
// stream.responses.
func (stream *serverStream) tryCall(f frame) bool {
	start := len(stream.responses)
	head := openResponse(stream.responses, f.id, statusOK)
	resp, ok := stream.conn.handler.TryCall(f.body, head)
	if !ok {
		stream.responses = head[:start]
		return false
	}
	stream.responses = finishResponse(resp, start, f.id, stream.conn.server.o.MaxFrameBytes)
	return true
}

// tryDefer offers an admitted request to Deferrer.TryDefer, which appends its response directly to
// the responses that wait for Settle.
func (stream *serverStream) tryDefer(f frame, now time.Time) bool {
	d := stream.conn.deferrer
	if d == nil {
		return false
	}

	w := &stream.deferred
	start := len(w.responses)
	head := openResponse(w.responses, f.id, statusOK)
	resp, tag, ok := d.TryDefer(f.body, head)
	if !ok {
		w.responses = head[:start]
		return false
	}

	w.responses = finishResponse(resp, start, f.id, stream.conn.server.o.MaxFrameBytes)
	w.ids = append(w.ids, f.id)
	w.tags = append(w.tags, tag)
	w.arrived = append(w.arrived, now)
	stream.conn.bytes.Add(-int64(len(f.body))) // the request is not retained
	stream.conn.memory.Remove(stream.weight)
	return true
}

// flushDeferred passes the deferred calls of the current batch to the settler, starting it if
// needed.
func (stream *serverStream) flushDeferred() {
	if len(stream.deferred.ids) == 0 {
		return
	}
	if stream.settler == nil {
		stream.settler = newSettler(stream)
		stream.conn.server.wg.Add(1)
		go stream.settler.run()
	}
	stream.settler.add(&stream.deferred)
}

// finishResponse completes the response that openResponse began at resp[start:]. It replaces a
// response that exceeds maxBytes with statusTooLarge.
func finishResponse(resp []byte, start int, id uint64, maxBytes int) []byte {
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
func (stream *serverStream) dispatch(f frame, began time.Time) {
	j := newJob(stream, f)
	if stream.large.account != nil && stream.in.isBufferSpent() {
		j.req = f.body // the reader will not reuse this buffer, so no copy is needed
	} else {
		j.req = append(j.req[:0], f.body...)
	}
	j.ctx.parent = stream.conn.ctx
	j.ctx.job = j
	j.ctx.deadline = stream.handOver(j, f, began)
	j.ctx.lease.Reset(stream.conn.account)
	stream.conn.server.workers.start(j)
}

// handOver passes the reservation of a large request to its job, and returns the request's
// deadline. The time that such a request has waited for memory counts toward its timeout.
func (stream *serverStream) handOver(j *job, f frame, began time.Time) time.Time {
	if stream.large.account != nil {
		j.large = stream.large
		stream.large = largeFrame{}
		if j.large.began.Before(began) {
			began = j.large.began
		}
	}
	return deadlineOf(f, began)
}

// deadlineOf returns the deadline of a request whose timeout starts at began.
func deadlineOf(f frame, began time.Time) time.Time { return began.Add(fromMillis(f.millis)) }

// flushResponses passes the immediate responses of the current batch to the writer.
func (stream *serverStream) flushResponses() {
	if len(stream.responses) == 0 {
		return
	}
	stream.conn.server.counters.bytesOut.Add(uint64(len(stream.responses)))
	stream.responses = stream.out.sendSwap(stream.responses, stream.responseCount)
	stream.responseCount = 0
	if cap(stream.responses) > stream.in.retainBytes {
		stream.responses = nil
	}
}
