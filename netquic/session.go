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

// session is one established connection of a client. It spreads calls over a fixed set of streams,
// each of which carries many calls at once; see clientStream.
//
// A session never reconnects. When it can take no more calls, it is retired, and its link dials a
// new one. Calls that are in flight on a retired session may still complete. That is the normal
// case when the server is draining: it is shutting down, and only finishes the requests that it has
// started.
//
// Every call that fails must be classified. If the request is known to have had no effect, the
// client may retry it. Otherwise the call is in doubt: the server may have executed it. The methods
// in this file return retry as true if Client.call should resend the request on another session.
type session struct {
	// Immutable after newSession.
	client  *Client
	conn    *quic.Conn
	token   string // with which the session has logged in
	streams []*clientStream

	// Safe for concurrent use.
	next     atomic.Uint32   // round-robin counter for streams
	retired  atomic.Bool     // accepts no new calls, because it is draining, silent or closed
	draining atomic.Bool     // the server has announced that it executes no new requests
	inFlight atomic.Int64    // number of calls in flight, not counting long polls
	window   callWindow      // limits the calls in flight while the server is overloaded
	clock    serverClock     // estimates the server's clock, for timed requests
	detector silenceDetector // notices a server that stops responding

	heartbeat heartbeat // notices the same during idle calls

	verified  atomic.Bool   // the session has passed the check of Client.CheckServer
	verifying chan struct{} // a semaphore that is held while that check runs
}

// newSession opens the streams of a connection and starts their goroutines.
func newSession(c *Client, qc *quic.Conn, token string) (*session, error) {
	s := &session{client: c, conn: qc, token: token, verifying: make(chan struct{}, 1)}
	s.clock.epoch = time.Now()

	for range c.o.Streams {
		qs, err := qc.OpenStream()
		if err != nil {
			return nil, err
		}

		stream := &clientStream{session: s}
		stream.in = newFrameReader(qs, clientSide, c.o.MaxFrameBytes)
		stream.out = newGroupWriter(qs, &s.inFlight)
		stream.out.enableHolding(queueingDelay(qc))
		stream.slots.Store(new([]*callSlot))
		s.streams = append(s.streams, stream)
	}

	for _, stream := range s.streams {
		c.wg.Add(2)
		go stream.read()
		go stream.write()
	}
	return s, nil
}

// greet sends the greeting, the first request of a connection, and waits for the response. The
// greeting has a zero timeout, so the server does not execute it. It carries the client's token,
// which is safe because the handshake has already authenticated the server.
//
// No call is made before the response has arrived, so that no call is in doubt on a connection that
// the server has never served. A server that stops closes such a connection with ReasonUnstarted,
// but that packet may be lost or overtaken by the next server's stateless reset. The client could
// then not tell that its calls had no effect.
func (s *session) greet(ctx context.Context) error {
	ctx, cancel := context.WithTimeoutCause(ctx, handshakeTimeout, ErrTimeout)
	defer cancel()

	const needsTimer = false  // ctx enforces the timeout
	noDeadline := time.Time{} // is sent as a zero timeout
	stream := s.streams[0]
	_, _, err := stream.call(ctx, noDeadline, needsTimer, greeting(s.token), nil, untilDeadline)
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
	if s.draining.Load() && s.inFlight.Load() == 0 {
		for _, stream := range s.streams {
			stream.fail(errDraining, true) // none of its calls was executed
		}
		s.close(ReasonDone, ReasonDone.String(), errDraining)
	}
}

// close ends the connection; waiting calls fail with cause.
func (s *session) close(reason Reason, detail string, cause error) {
	s.retired.Store(true)
	for _, stream := range s.streams {
		stream.fail(cause, false)
	}
	s.conn.CloseWithError(quic.ApplicationErrorCode(reason), detail)
}

func (s *session) isClosed() bool { return s.conn.Context().Err() != nil }

// clientStream multiplexes calls over one long-lived QUIC stream. Responses arrive in any order, so
// each call in flight occupies a callSlot, and the ID of its request contains the index of that
// slot. Three goroutines take part in a call:
//
//  1. The caller takes a slot, appends its request to the buffer of out, and waits on the slot.
//  2. The writer goroutine takes the whole buffer as one batch, and writes it to the stream. Until
//     then the request is certainly unsent, so it can be withdrawn or retried.
//  3. The reader goroutine finds the slot by the ID of a response, and wakes the caller.
type clientStream struct {
	session *session
	in      *frameReader
	out     *groupWriter

	// slots holds all slots by index. The reader goroutine uses it without a lock. It only grows,
	// and is replaced under out.mu.
	slots atomic.Pointer[[]*callSlot]
	// transit is the time.Duration that a request takes to reach the server, according to the last
	// clock report. It is at least one round trip.
	transit atomic.Int64

	// Guarded by out.mu.
	free         []*callSlot // the slots that no call occupies
	pendingBytes int64       // size of the requests of all calls in flight
}

// enqueue takes a slot for a request, and queues the request for the writer goroutine. It waits for
// send quota until ctx is done or the deadline passes. It returns errDraining if the stream accepts
// no more calls. After a success, the caller must release the slot.
//
// A timed request states when it was sent, and its margin is how long it may then be in transit;
// see "Deadlines" in the package documentation. minMargin is the lowest margin to use, which call
// raises after a late arrival.
func (stream *clientStream) enqueue(ctx context.Context, deadline time.Time,
	minMargin time.Duration, req, dst []byte, persist persistence) (*callSlot, error) {
	w := stream.out
	bytes := requestBytes + len(req)
	quota := w.quotaFor(bytes)
	taken, err := quota.acquire(ctx, deadline, bytes)
	if err != nil {
		return nil, err
	}

	w.mu.Lock()
	defer w.mu.Unlock()

	// The session may have been retired while this call waited for quota.
	if w.state != writerOpen || stream.session.retired.Load() {
		quota.free.Release(taken)
		return nil, errDraining
	}

	slot := stream.takeSlotLocked()
	if slot == nil {
		quota.free.Release(taken)
		return nil, ErrOverloaded
	}

	quota.queued += taken

	// Storing the new ID in state lets other goroutines claim the slot.
	slot.id += maxSlots // counts the next use of this slot
	slot.dst = dst
	slot.err = nil
	slot.retry = false
	slot.inDoubt = false
	slot.batch = w.batchesTaken
	slot.offset = len(w.out)
	slot.isRepeatable.Store(persist == untilSilent)
	slot.state.Store(slot.id)
	stream.session.inFlight.Add(1)
	slot.bytes = bytes
	slot.margin = 0

	// Once the server has reported its clock, requests are timed; see the package documentation.
	var millis uint32
	if stream.session.clock.isKnown.Load() && !deadline.IsZero() {
		transit := time.Duration(stream.transit.Load())
		now := time.Now()
		margin := arrivalMargin(transit, bytes, stream.pendingBytes)
		slot.margin = min(max(margin, minMargin), maxTimeout)

		var t timing
		millis, t = timeRequest(stream.session.clock.at(now), deadline.Sub(now), slot.margin)
		w.out = appendTimedRequest(w.out, slot.id, millis, t, req)
	} else {
		millis = millisLeft(deadline)
		w.out = appendRequest(w.out, slot.id, millis, req)
	}

	stream.pendingBytes += int64(bytes)
	w.queuedLocked(requestType(millis), slot.id)
	return slot, nil
}

// requestType tells the batchClock whether a request with a timeout in milliseconds may be held for
// a larger batch. If a hold could use up a significant part of the timeout, the request is sent
// immediately, like a one-way message.
func requestType(millis uint32) MessageType {
	if fromMillis(millis) < 10*maxHold {
		return OneWayMessage
	}
	return RequestMessage
}

// takeSlotLocked returns a free slot, adding one if needed. It returns nil if all maxSlots are in
// use.
func (stream *clientStream) takeSlotLocked() *callSlot {
	if n := len(stream.free); n > 0 {
		slot := stream.free[n-1]
		stream.free = stream.free[:n-1]
		return slot
	}

	old := *stream.slots.Load()
	n := len(old)
	if n == maxSlots {
		return nil
	}

	slot := &callSlot{id: uint64(n), done: make(chan struct{}, 1)}
	if n < cap(old) {
		grown := append(old, slot) // readers of the old header do not look beyond its length
		stream.slots.Store(&grown)
	} else {
		grown := make([]*callSlot, n+1, max(16, 2*n))
		copy(grown, old)
		grown[n] = slot
		stream.slots.Store(&grown)
	}
	return slot
}

// release ends a call, and returns its slot to the free list.
func (stream *clientStream) release(slot *callSlot) {
	slot.dst = nil
	slot.err = nil
	slot.state.Store(callFree)

	stream.out.mu.Lock()
	stream.pendingBytes -= int64(slot.bytes)
	stream.free = append(stream.free, slot)
	stream.out.mu.Unlock()

	inFlight := stream.session.inFlight.Add(-1)
	stream.session.window.leave(inFlight)
	if inFlight == 0 {
		stream.session.closeIfDrained()
	}
}

// call sends one request on this stream and waits for its response. If retry is true, the request
// had no effect and may be resent on another connection. needsTimer means that ctx does not enforce
// the deadline. The parameter persist says whether the caller keeps trying this server until the
// deadline, until the connection ends, or only until the server falls silent; see silence.go.
//
// The server refuses a timed request that was in transit for longer than its margin. Such a request
// has had no effect, so call repeats it here with twice the margin, until the deadline.
func (stream *clientStream) call(ctx context.Context, deadline time.Time, needsTimer bool,
	req, dst []byte, persist persistence) (resp []byte, retry bool, err error) {
	if err := stream.session.window.await(ctx, deadline, &stream.session.inFlight); err != nil {
		return dst, false, stream.notExecuted(err)
	}

	for minMargin := time.Duration(0); ; {
		resp, retry, err = stream.attempt(ctx, deadline, needsTimer, minMargin, req, dst, persist)
		late, isLate := err.(lateError)
		if !isLate {
			return resp, retry, err
		}

		if ctx.Err() != nil || !time.Now().Before(deadline) {
			err := awaitDeadline(ctx, deadline, needsTimer)
			return dst, false, stream.notExecuted(err)
		}

		minMargin = 2 * late.margin
		stream.session.client.counters.retries.Add(1)
	}
}

// notExecuted returns the error of a call whose request is known to have had no effect.
func (stream *clientStream) notExecuted(cause error) error {
	return &CallError{Addr: stream.session.client.addr, Err: cause}
}

// inDoubt returns the error of a call whose request may have been executed.
func (stream *clientStream) inDoubt(cause error) error {
	return &CallError{Addr: stream.session.client.addr, InDoubt: true, Err: cause}
}

// lateError means that the server has refused a timed request with this margin as expired.
type lateError struct{ margin time.Duration }

func (lateError) Error() string { return errExpired.Error() }

// attempt is like call, but returns a lateError instead of repeating a request that arrived late.
func (stream *clientStream) attempt(ctx context.Context, deadline time.Time, needsTimer bool,
	minMargin time.Duration, req, dst []byte, persist persistence) (
	resp []byte, retry bool, err error) {
	window := &stream.session.window
	_, isIdle := ctx.(idleContext) // marks a long poll
	slot, err := stream.enqueue(ctx, deadline, minMargin, req, dst, persist)
	if err != nil {
		// The window has let this call start, so another waiting call may start in its place.
		window.leave(stream.session.inFlight.Load())
	}
	if err == errDraining {
		return dst, true, err
	}
	if err != nil {
		return dst, false, stream.notExecuted(err)
	}
	defer stream.release(slot)

	// A caller that can fail over needs to know if the server falls silent.
	switch {
	case persist == untilDeadline: // it waits in any case
	case isIdle:
		endBeats := stream.session.keepBeating()
		defer endBeats()
	default:
		stream.session.watchSilence()
	}

	// The window infers overload from the number and the latency of calls. A long poll is slow by
	// design, so it must affect neither.
	if isIdle {
		resume := stream.session.suspendCounting()
		defer resume()
	} else if inFlight := stream.session.inFlight.Load(); window.isSampled(slot.id, inFlight) {
		began := time.Now()
		defer func() {
			window.observe(callSample{inFlight: inFlight, began: began, took: time.Since(began),
				timeout: deadline.Sub(began)})
		}()
	}

	if err := slot.wait(ctx, deadline, needsTimer); err != nil {
		if isWithdrawn := stream.withdraw(slot); isWithdrawn {
			return dst, false, stream.notExecuted(err)
		}
		return dst, false, stream.inDoubt(err)
	}

	if slot.err != nil { // the connection failed before a response arrived
		if slot.retry {
			return dst, true, slot.err
		}
		if slot.inDoubt {
			return dst, false, stream.inDoubt(slot.err)
		}
		return dst, false, stream.notExecuted(slot.err)
	}

	switch slot.status {
	case statusOK:
		return slot.dst, false, nil
	case statusError:
		body := slot.dst[len(dst):] // deliver has appended it to dst
		return dst, false, &RemoteError{Code: binary.LittleEndian.Uint32(body),
			Message: string(body[errorBytes:])}
	case statusOverloaded:
		return dst, false, stream.notExecuted(ErrOverloaded)
	case statusDraining:
		stream.session.drain()
		return dst, true, errDraining
	case statusTimedOut: // the handler has run out of time
		err := awaitDeadline(ctx, deadline, needsTimer)
		return dst, false, stream.inDoubt(err)
	case statusExpired:
		if slot.margin > 0 { // a timed request may have exceeded only its margin
			return dst, false, lateError{slot.margin}
		}
		return dst, false, stream.notExecuted(errExpired)
	default: // statusTooLarge
		// The request was executed, so the error must not say that it had no effect.
		return dst, false, stream.inDoubt(ErrResponseTooLarge)
	}
}

// withdraw cancels a request that has not been written yet. It sets the request's timeout to zero,
// so that the server does not execute it. withdraw returns false if it is too late for that.
func (stream *clientStream) withdraw(slot *callSlot) bool {
	w := stream.out
	w.mu.Lock()
	defer w.mu.Unlock()

	isStillQueued := w.batchesTaken == slot.batch && w.state == writerOpen
	if !isStillQueued {
		return false
	}

	timeoutField := w.out[slot.offset+prefixBytes:][:requestBytes-prefixBytes]
	clear(timeoutField)
	return true
}

// write runs the writer goroutine, and closes the session if a write fails.
func (stream *clientStream) write() {
	defer stream.session.client.wg.Done()
	if err := stream.out.run(); err != nil && err != errStreamClosed {
		stream.session.close(ReasonDone, "", stream.closeError(err))
	}
}

// read runs the reader goroutine. Each round reads from the stream once, and delivers all responses
// that are complete.
//
// The writer may be holding requests until the response to one earlier request, the marker,
// arrives; see batchClock. It is told only at the end of the round, so that the callers that this
// round has woken can add their next requests to the same batch.
func (stream *clientStream) read() {
	defer stream.session.client.wg.Done()
	for {
		_, err := stream.in.fill()

		marker := stream.out.marker()
		sawMarker := false

		for err == nil {
			var f frame
			var ok bool
			f, ok, err = stream.in.next()
			if !ok {
				break
			}

			if f.status == statusClock {
				stream.applyClockReport(parseClockReport(f.body))
				continue
			}
			if f.id != pingID { // no call waits for the response to a ping
				stream.deliver(f)
			}
			sawMarker = sawMarker || f.id == marker
		}

		if sawMarker {
			stream.out.noteResponse(marker)
		}
		if err != nil {
			stream.handleReadError(err)
			return
		}
	}
}

// applyClockReport updates the estimates from which later requests get their timing.
func (stream *clientStream) applyClockReport(r clockReport) {
	stream.session.clock.observe(r, time.Now())
	stream.transit.Store(int64(max(r.transit, stream.session.conn.ConnectionStats().MinRTT)))
}

// deliver passes a response to its call. If no call is waiting, it counts the response as late.
func (stream *clientStream) deliver(f frame) {
	slots := *stream.slots.Load()
	i := f.id % maxSlots
	wasIssued := i < uint64(len(slots)) && f.id >= maxSlots // an ID counts at least one use
	if !wasIssued {
		stream.session.client.counters.late.Add(1)
		return
	}

	slot := slots[i]
	if !slot.claim(f.id) { // the call has already ended
		stream.session.client.counters.late.Add(1)
		return
	}
	slot.status = f.status
	slot.dst = append(slot.dst, f.body...)
	slot.done <- struct{}{}
}

// handleReadError handles the end of the stream. A clean EOF means that the server is shutting down
// and has executed none of the requests that have no response.
func (stream *clientStream) handleReadError(err error) {
	var fe *frameError
	switch {
	case errors.As(err, &fe):
		stream.session.close(fe.reason, fe.detail, err)
	case errors.Is(err, io.EOF) && stream.in.partial() > 0:
		stream.session.close(ReasonTruncated, ReasonTruncated.String(),
			&frameError{ReasonTruncated, "the stream ended inside a frame"})
	case errors.Is(err, io.EOF):
		stream.session.drain()
		stream.fail(errDraining, true) // none of its calls was executed
		stream.session.closeIfDrained()
	default:
		stream.session.close(ReasonDone, "", stream.closeError(err))
	}
}

// closeError returns the error for the calls of a stream that has failed with err. If the whole
// connection has closed, it reports the reason for that.
func (stream *clientStream) closeError(err error) error {
	if cause := context.Cause(stream.session.conn.Context()); cause != nil {
		err = cause
	}
	return closeCause(err)
}

// fail aborts the stream and fails all calls that wait on it. A call may be retried if its request
// was never written, or if noneExecuted is set: the server guarantees that it has executed none of
// these requests.
//
// fail may be called more than once. It must also run on an aborted stream, because a writer that
// sees the error first aborts the stream without waking the calls.
func (stream *clientStream) fail(cause error, noneExecuted bool) {
	w := stream.out
	w.mu.Lock()
	unsentBatch := w.batchesTaken
	w.abortLocked()
	w.mu.Unlock()

	for _, slot := range *stream.slots.Load() {
		id := slot.state.Load()
		if id == callFree || id == callClaimed {
			continue
		}
		if !slot.claim(id) { // the call has just ended
			continue
		}

		slot.err = cause
		slot.retry = noneExecuted || slot.batch == unsentBatch
		slot.inDoubt = !slot.retry
		slot.done <- struct{}{}
	}
}
