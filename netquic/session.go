package netquic

import (
	"context"
	"encoding/binary"
	"errors"
	"io"
	"sync/atomic"
	"time"

	"github.com/quic-go/quic-go"
)

// session is one established connection of a client.
type session struct {
	// Immutable after newSession.
	c       *Client
	qc      *quic.Conn
	token   string // with which it has logged in
	streams []*clientStream

	// Safe for concurrent use.
	next     atomic.Uint32 // round-robin counter for streams
	retired  atomic.Bool   // accepts no new calls, because it is draining, silent or closed
	draining atomic.Bool   // the server has announced that it executes no new requests
	waiting  atomic.Int64  // calls in flight
	window   callWindow
	clock    serverClock
	detector silenceDetector

	verified  atomic.Bool   // it has passed the check of Client.CheckServer
	verifying chan struct{} // holds a token while that check runs
}

// newSession opens the streams of a connection and starts their goroutines.
func newSession(c *Client, qc *quic.Conn, token string) (*session, error) {
	s := &session{c: c, qc: qc, token: token, verifying: make(chan struct{}, 1)}
	s.clock.epoch = time.Now()
	for range c.o.Lanes {
		stream, err := qc.OpenStream()
		if err != nil {
			return nil, err
		}
		l := &clientStream{s: s}
		l.in = newFrameReader(stream, clientSide, c.o.MaxFrameBytes)
		l.out = newGroupWriter(stream, &s.waiting)
		l.out.enableHolding(queueingDelay(qc))
		l.slots.Store(new([]*call))
		s.streams = append(s.streams, l)
	}

	for _, l := range s.streams {
		c.wg.Add(2)
		go l.read()
		go l.write()
	}
	return s, nil
}

// greet sends a request with a zero timeout, which the server does not execute, and waits for the
// response. No call is made before that. A server that stops before it has served a connection
// closes it with ReasonUnstarted, but that packet may be lost or overtaken by the next server's
// stateless reset. The outcome of all calls on the connection would then be unknown.
//
// The greeting carries the client's token. The handshake has authenticated the server by now.
func (s *session) greet(ctx context.Context) error {
	ctx, cancel := context.WithTimeoutCause(ctx, handshakeTimeout, ErrTimeout)
	defer cancel()
	_, _, err := s.streams[0].call(ctx, time.Time{}, false, greeting(s.token), nil, untilDeadline)
	if ctx.Err() != nil {
		return context.Cause(ctx)
	}
	if e, ok := errors.AsType[*CallError](err); ok {
		err = e.Err
	}
	if err == errExpired { // the expected response to a zero timeout
		return nil
	}
	return err
}

func (s *session) nextStream() *clientStream {
	if len(s.streams) == 1 {
		return s.streams[0]
	}
	return s.streams[s.next.Add(1)%uint32(len(s.streams))]
}

// drain records that the server is shutting down. The connection is closed when its last call ends.
func (s *session) drain() {
	s.retired.Store(true)
	s.draining.Store(true)
}

// closeIfDrained closes a draining connection that has no calls in flight. A call that races with
// it began after the server stopped executing requests, so that call may be retried.
func (s *session) closeIfDrained() {
	if s.draining.Load() && s.waiting.Load() == 0 {
		for _, l := range s.streams {
			l.fail(errDraining, true)
		}
		s.close(ReasonDone, ReasonDone.String(), errDraining)
	}
}

// close ends the connection; waiting calls fail with cause.
func (s *session) close(reason Reason, detail string, cause error) {
	s.retired.Store(true)
	for _, l := range s.streams {
		l.fail(cause, false)
	}
	s.qc.CloseWithError(quic.ApplicationErrorCode(reason), detail)
}

func (s *session) ended() bool { return s.qc.Context().Err() != nil }

// clientStream multiplexes calls over one long-lived stream. Callers queue their requests on out.
// The reader goroutine delivers each response to the call with the matching id.
type clientStream struct {
	s   *session
	in  *frameReader
	out *groupWriter

	slots   atomic.Pointer[[]*call] // by index; grows, never shrinks; replaced under out.mu
	transit atomic.Int64            // of the last clock report, and at least one round trip

	// Guarded by out.mu.
	free         []*call
	pendingBytes int64 // size of the requests of all calls in flight
}

// begin queues a request and returns its call. It waits for send quota until ctx is done or the
// deadline passes. It returns errDraining if the stream accepts no more calls.
func (l *clientStream) begin(ctx context.Context, deadline time.Time, minMargin time.Duration,
	req, dst []byte, p persistence) (*call, error) {
	w := l.out
	bytes := requestBytes + len(req)
	quota := w.quotaFor(bytes)
	taken, err := quota.acquire(ctx, deadline, bytes)
	if err != nil {
		return nil, err
	}

	w.mu.Lock()
	defer w.mu.Unlock()

	if w.state != writerOpen || l.s.retired.Load() { // it may have retired while this call waited
		quota.free.Release(taken)
		return nil, errDraining
	}

	k := l.slotLocked()
	if k == nil {
		quota.free.Release(taken)
		return nil, ErrOverloaded
	}

	quota.queued += taken
	k.id += maxSlots // the next use of this slot
	k.dst = dst
	k.err = nil
	k.retry = false
	k.inDoubt = false
	k.batch = w.taken
	k.offset = len(w.out)
	k.isRepeatable.Store(p == untilSilent)
	k.state.Store(k.id)
	l.s.waiting.Add(1)
	k.bytes = bytes
	k.margin = 0

	var millis uint32
	if l.s.clock.isKnown.Load() && !deadline.IsZero() {
		transit := time.Duration(l.transit.Load())
		now := time.Now()
		k.margin = min(max(arrivalMargin(transit, bytes, l.pendingBytes), minMargin), maxTimeout)
		var t timing
		millis, t = timeRequest(l.s.clock.at(now), deadline.Sub(now), k.margin)
		w.out = appendTimedRequest(w.out, k.id, millis, t, req)
	} else {
		millis = millisLeft(deadline)
		w.out = appendRequest(w.out, k.id, millis, req)
	}

	l.pendingBytes += int64(bytes)
	w.queuedLocked(requestType(millis), k.id)
	return k, nil
}

// requestType returns the type of a request with a timeout in milliseconds. A request is sent
// immediately if a hold could use up a significant part of its timeout.
func requestType(millis uint32) MessageType {
	if fromMillis(millis) < 10*maxHold {
		return OneWayMessage
	}
	return RequestMessage
}

// slotLocked returns a free slot, or nil if all maxSlots are in use.
func (l *clientStream) slotLocked() *call {
	if n := len(l.free); n > 0 {
		k := l.free[n-1]
		l.free = l.free[:n-1]
		return k
	}

	old := *l.slots.Load()
	n := len(old)
	if n == maxSlots {
		return nil
	}

	k := &call{id: uint64(n), done: make(chan struct{}, 1)}
	if n < cap(old) {
		grown := append(old, k) // readers of the old header do not look beyond its length
		l.slots.Store(&grown)
	} else {
		grown := make([]*call, n+1, max(16, 2*n))
		copy(grown, old)
		grown[n] = k
		l.slots.Store(&grown)
	}
	return k
}

// end returns the slot of k to the free list.
func (l *clientStream) end(k *call) {
	k.dst = nil
	k.err = nil
	k.state.Store(callFree)
	l.out.mu.Lock()
	l.pendingBytes -= int64(k.bytes)
	l.free = append(l.free, k)
	l.out.mu.Unlock()
	inFlight := l.s.waiting.Add(-1)
	l.s.window.leave(inFlight)
	if inFlight == 0 {
		l.s.closeIfDrained()
	}
}

// call sends one request on this stream and waits for its response. If retry is true, the request
// had no effect and may be resent on another connection.
func (l *clientStream) call(ctx context.Context, deadline time.Time, timed bool, req, dst []byte,
	p persistence) (resp []byte, retry bool, err error) {
	if err := l.s.window.await(ctx, deadline, &l.s.waiting); err != nil {
		return dst, false, &CallError{Addr: l.s.c.addr, Err: err}
	}

	for minMargin := time.Duration(0); ; {
		resp, retry, err = l.attempt(ctx, deadline, timed, minMargin, req, dst, p)
		late, isLate := err.(lateError)
		if !isLate {
			return resp, retry, err
		}
		if ctx.Err() != nil || !time.Now().Before(deadline) {
			err := awaitDeadline(ctx, deadline, timed)
			return dst, false, &CallError{Addr: l.s.c.addr, Err: err}
		}
		minMargin = 2 * late.margin
		l.s.c.counters.retries.Add(1)
	}
}

// lateError means that the server has refused a timed request with this margin as expired.
type lateError struct{ margin time.Duration }

func (lateError) Error() string { return errExpired.Error() }

// attempt is like call, but returns a lateError instead of repeating a request that arrived late.
func (l *clientStream) attempt(ctx context.Context, deadline time.Time, timed bool,
	minMargin time.Duration, req, dst []byte, p persistence) (resp []byte, retry bool, err error) {
	window := &l.s.window
	_, isIdle := ctx.(idleContext)
	k, err := l.begin(ctx, deadline, minMargin, req, dst, p)
	if err != nil {
		window.leave(l.s.waiting.Load()) // pass on the turn
	}
	if err == errDraining {
		return dst, true, err
	}
	if err != nil {
		return dst, false, &CallError{Addr: l.s.c.addr, Err: err}
	}
	defer l.end(k)

	if p != untilDeadline {
		l.s.watch()
	}

	if isIdle {
		defer l.s.setAside()()
	} else if inFlight := l.s.waiting.Load(); window.isSampled(k.id, inFlight) {
		began := time.Now()
		defer func() {
			window.observe(callSample{inFlight, began, time.Since(began), deadline.Sub(began)})
		}()
	}

	if err := k.wait(ctx, deadline, timed); err != nil {
		return dst, false, &CallError{Addr: l.s.c.addr, InDoubt: !l.withdraw(k), Err: err}
	}

	if k.err != nil {
		if k.retry {
			return dst, true, k.err
		}
		return dst, false, &CallError{Addr: l.s.c.addr, InDoubt: k.inDoubt, Err: k.err}
	}

	switch k.status {
	case statusOK:
		return k.dst, false, nil
	case statusError:
		body := k.dst[len(dst):]
		return dst, false, &RemoteError{Code: binary.LittleEndian.Uint32(body),
			Message: string(body[errorBytes:])}
	case statusOverloaded:
		return dst, false, &CallError{Addr: l.s.c.addr, Err: ErrOverloaded}
	case statusDraining:
		l.s.drain()
		return dst, true, errDraining
	case statusTimedOut:
		err := awaitDeadline(ctx, deadline, timed)
		return dst, false, &CallError{Addr: l.s.c.addr, InDoubt: true, Err: err}
	case statusExpired:
		if k.margin > 0 {
			return dst, false, lateError{k.margin}
		}
		return dst, false, &CallError{Addr: l.s.c.addr, Err: errExpired}
	default:
		return dst, false, &CallError{Addr: l.s.c.addr, InDoubt: true, Err: ErrAnswerTooLarge}
	}
}

// withdraw cancels a request that has not been written yet. It sets the request's timeout to zero,
// so that the server does not execute it. withdraw returns false if it is too late for that.
func (l *clientStream) withdraw(k *call) bool {
	w := l.out
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.taken != k.batch || w.state != writerOpen {
		return false
	}
	clear(w.out[k.offset+prefixBytes:][:requestBytes-prefixBytes])
	return true
}

func (l *clientStream) write() {
	defer l.s.c.wg.Done()
	if err := l.out.run(); err != nil && err != errStreamClosed {
		l.s.close(ReasonDone, "", l.cause(err))
	}
}

// read runs the reader goroutine.
func (l *clientStream) read() {
	defer l.s.c.wg.Done()
	for {
		_, err := l.in.fill()
		marker := l.out.marker()
		isAnswered := false
		for err == nil {
			var f frame
			var ok bool
			if f, ok, err = l.in.next(); !ok {
				break
			}
			if f.status == statusClock {
				l.observe(parseClockReport(f.body))
				continue
			}
			if f.id != pingID {
				l.deliver(f)
			}
			isAnswered = isAnswered || f.id == marker
		}

		if isAnswered {
			l.out.answered(marker)
		}
		if err != nil {
			l.ended(err)
			return
		}
	}
}

// observe applies a clock report to the timing of later requests.
func (l *clientStream) observe(r clockReport) {
	l.s.clock.observe(r, time.Now())
	l.transit.Store(int64(max(r.transit, l.s.qc.ConnectionStats().MinRTT)))
}

// deliver passes a response to its call. If no call is waiting, it counts the response as late.
func (l *clientStream) deliver(f frame) {
	slots := *l.slots.Load()
	i := f.id % maxSlots
	if i >= uint64(len(slots)) || f.id < maxSlots || !slots[i].claim(f.id) {
		l.s.c.counters.late.Add(1)
		return
	}
	k := slots[i]
	k.status = f.status
	k.dst = append(k.dst, f.body...)
	k.done <- struct{}{}
}

// ended handles the end of the stream. A clean EOF means that the server is shutting down and has
// executed none of the requests that have no response.
func (l *clientStream) ended(err error) {
	var fe *FrameError
	switch {
	case errors.As(err, &fe):
		l.s.close(fe.Reason, fe.Detail, err)
	case errors.Is(err, io.EOF) && l.in.partial() > 0:
		l.s.close(ReasonTruncated, ReasonTruncated.String(),
			&FrameError{ReasonTruncated, "the stream ended inside a frame"})
	case errors.Is(err, io.EOF):
		l.s.drain()
		l.fail(errDraining, true)
		l.s.closeIfDrained()
	default:
		l.s.close(ReasonDone, "", l.cause(err))
	}
}

func (l *clientStream) cause(err error) error {
	if cause := context.Cause(l.s.qc.Context()); cause != nil {
		err = cause
	}
	return closeCause(err)
}

// fail aborts the stream and fails all calls that wait on it. A call may be retried if the server
// guarantees that it was not executed (vouched), or if its request was never written. fail may be
// called more than once. It must also run on an aborted stream, because a writer that sees the
// error first aborts the stream without waking the calls.
func (l *clientStream) fail(cause error, vouched bool) {
	w := l.out
	w.mu.Lock()
	taken := w.taken
	w.abortLocked()
	w.mu.Unlock()
	for _, k := range *l.slots.Load() {
		id := k.state.Load()
		if id == callFree || id == callClaimed || !k.claim(id) {
			continue
		}
		k.err = cause
		k.retry = vouched || k.batch == taken
		k.inDoubt = !k.retry
		k.done <- struct{}{}
	}
}
