package netquic

import (
	"bytes"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/quic-go/quic-go"

	"kvd/cmd/kvprove/testform"
)

// starts is a Starter that accepts requests that begin with 's' and holds them until the test
// responds. Other requests go to Call, whose response identifies it.
type starts struct {
	mu      sync.Mutex
	begun   []startedCall
	largest int // size of the largest batch
	total   int // number of started requests

	bytes int          // of a response of Call to such a request, else it says that it was called
	given atomic.Int64 // such responses
}

type startedCall struct {
	req      []byte
	deadline time.Time
	respond  func([]byte)
}

func (h *starts) TryCall(_, _ []byte) ([]byte, bool) { return nil, false }
func (h *starts) Starts(req []byte) bool             { return kindOf(req) == 's' }

func (h *starts) Call(_ context.Context, req, dst []byte) ([]byte, error) {
	if h.bytes > 0 && h.Starts(req) {
		h.given.Add(1)
		return append(dst, make([]byte, h.bytes)...), nil
	}
	return append(append(dst, "called "...), req...), nil
}

func (h *starts) Start(reqs [][]byte, deadlines []time.Time, responders []func([]byte)) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.largest = max(h.largest, len(reqs))
	h.total += len(reqs)
	for i := range reqs {
		h.begun = append(h.begun,
			startedCall{bytes.Clone(reqs[i]), deadlines[i], responders[i]})
	}
}

// serveStarts serves h, and ensures that a failed test does not hang on outstanding responses.
func serveStarts(t *testing.T, h *starts, o Options) *Server {
	s := serve(t, h, o)
	t.Cleanup(func() {
		h.mu.Lock()
		defer h.mu.Unlock()
		for _, call := range h.begun {
			call.respond(nil)
		}
	})
	return s
}

// small lowers the server's initial estimate of the response size for c, by making calls with small
// responses.
func (h *starts) small(t *testing.T, c *Client) {
	for range 30 {
		done := startCall(t, c, "s")
		h.wait(t, 1)[0].respond(nil)
		<-done
	}
}

// wait waits for n calls and takes them out.
func (h *starts) wait(t *testing.T, n int) []startedCall {
	t.Helper()
	waitUntil(t, func() bool {
		h.mu.Lock()
		defer h.mu.Unlock()
		return len(h.begun) >= n
	})
	h.mu.Lock()
	defer h.mu.Unlock()
	all := h.begun
	h.begun = nil
	return all
}

// TestStartedCalls checks that responses reach their callers in any order and from any goroutine,
// and that declined requests go to Call.
func TestStartedCalls(t *testing.T) {
	h := new(starts)
	s := serveStarts(t, h, Options{MaxFrameBytes: testMaxFrame})
	c := dial(t, s, Options{MaxFrameBytes: testMaxFrame, CallTimeout: 10 * time.Second})
	h.small(t, c)
	const calls = 50
	began := time.Now()
	var requested []chan string
	for i := range calls {
		requested = append(requested, startCall(t, c, fmt.Sprint("s", i)))
	}
	if got := <-startCall(t, c, "other"); got != "called other" {
		t.Errorf("what is not for Start: %q", got)
	}
	all := h.wait(t, calls)
	waitFor(t, s, func(m Metrics) bool { return m.InFlight == calls })
	for i := range all {
		call := all[len(all)-1-i]
		if left := call.deadline.Sub(began); left < 8*time.Second || left > 15*time.Second {
			t.Fatalf("%s has %v left", call.req, left)
		}
		go func() {
			resp := append([]byte("started "), call.req...)
			call.respond(resp)
			clear(resp) // it was copied
		}()
	}
	for i, done := range requested {
		if got, want := <-done, fmt.Sprint("started s", i); got != want {
			t.Errorf("%q, want %q", got, want)
		}
	}
	waitFor(t, s, func(m Metrics) bool { return m.InFlight == 0 })

	tooLarge := make(chan error, 1)
	go func() {
		_, err := c.Call(t.Context(), []byte("s"), nil)
		tooLarge <- err
	}()
	h.wait(t, 1)[0].respond(make([]byte, testMaxFrame))
	if err := <-tooLarge; !errors.Is(err, ErrResponseTooLarge) || !errors.Is(err, ErrInDoubt) {
		t.Errorf("an answer that does not fit: %v", err)
	}
}

// startEcho echoes each request from within Start.
type startEcho struct{ echo }

func (startEcho) Starts([]byte) bool { return true }

func (startEcho) Start(reqs [][]byte, _ []time.Time, responders []func([]byte)) {
	for i, response := range responders {
		response(reqs[i])
	}
}

// TestStartedCallsAreBatched checks that the calls of one packet start as one batch of bounded
// size.
func TestStartedCallsAreBatched(t *testing.T) {
	h := new(starts)
	s := serveStarts(t, h, Options{})
	_, stream := rawStream(t, s)
	const calls = 3 * maxStartBatch
	id := uint64(0)
	request := func(dst []byte) []byte {
		id += maxSlots
		return appendRequest(dst, id, 60000, []byte("s"))
	}
	for range 40 { // responses turn out small
		if _, err := stream.Write(request(nil)); err != nil {
			t.Fatal(err)
		}
		h.wait(t, 1)[0].respond(nil)
	}
	var packet []byte
	for range calls {
		packet = request(packet)
	}
	if _, err := stream.Write(packet); err != nil {
		t.Fatal(err)
	}
	for _, call := range h.wait(t, calls) {
		call.respond(nil)
	}
	if h.largest < 2 || h.largest > maxStartBatch {
		t.Errorf("the largest group of %d calls has %d", calls, h.largest)
	}
}

// slowBeside is like starts, but serves all other requests inline and slowly. The last of them
// waits until a call has been started.
type slowBeside struct {
	starts
	tries int
}

func (h *slowBeside) TryCall(req, dst []byte) ([]byte, bool) {
	if kindOf(req) == 's' {
		return nil, false
	}
	h.tries++
	for until := time.Now().Add(5 * time.Second); h.tries == 32 && time.Now().Before(until); {
		h.mu.Lock()
		total := h.total
		h.mu.Unlock()
		if total > 0 {
			break
		}
	}
	time.Sleep(maxBatchDelay / 10)
	return append(dst, "beside"...), true
}

// TestStartedCallDoesNotWaitForLongBatch checks that the first of 33 requests starts before the
// other, slow ones have all been served.
func TestStartedCallDoesNotWaitForLongBatch(t *testing.T) {
	h := new(slowBeside)
	s := serve(t, h, Options{})
	_, stream := rawStream(t, s)
	packet := appendRequest(nil, maxSlots, 60000, []byte("s"))
	for i := range uint64(32) {
		packet = appendRequest(packet, (i+2)*maxSlots, 60000, nil)
	}
	began := time.Now()
	if _, err := stream.Write(packet); err != nil {
		t.Fatal(err)
	}
	h.wait(t, 1)[0].respond(nil)
	if took := time.Since(began); took > 4*time.Second {
		t.Errorf("the call began after %v, behind all others", took)
	}
	waitFor(t, s, func(m Metrics) bool { return m.Calls == 33 && m.InFlight == 0 })
}

// TestStartedCallBeforeBadFrame checks that a call that precedes a malformed frame starts normally,
// and is no longer in flight after its response.
func TestStartedCallBeforeBadFrame(t *testing.T) {
	h := new(starts)
	s := serveStarts(t, h, Options{})
	qc, stream := rawStream(t, s)
	packet := appendRequest(nil, maxSlots, 60000, []byte("s"))
	bad := appendRequest(nil, 2*maxSlots, 60000, []byte("s"))
	bad[4] = 99 // an invalid frame kind
	if _, err := stream.Write(append(packet, bad...)); err != nil {
		t.Fatal(err)
	}
	if got := closedWith(t, qc); got != ReasonUnknownKind {
		t.Errorf("closed for %v", got)
	}
	h.wait(t, 1)[0].respond(nil)
	waitFor(t, s, func(m Metrics) bool { return m.InFlight == 0 && m.Connections == 0 })
}

// TestShutdownWaitsForStartedCalls also checks that their responses are delivered, and that the
// handler may respond after the client has disconnected.
func TestShutdownWaitsForStartedCalls(t *testing.T) {
	h := new(starts)
	s := serveStarts(t, h, Options{})
	gone, err := NewClient(s.Addr().String(), Options{Pin: s.o.Identity.Pin()})
	if err != nil {
		t.Fatal(err)
	}
	lost := startCall(t, gone, "s")
	late := h.wait(t, 1)[0]
	if err := gone.Close(); err != nil {
		t.Fatal(err)
	}
	<-lost
	c := dial(t, s, Options{})
	kept := startCall(t, c, "s")
	call := h.wait(t, 1)[0]
	waitFor(t, s, func(m Metrics) bool { return m.Connections == 1 })
	over := make(chan error, 1)
	go func() { over <- s.Shutdown(context.Background()) }()
	select {
	case err := <-over:
		t.Fatalf("Shutdown returned %v while calls were under way", err)
	case <-time.After(50 * time.Millisecond):
	}
	late.respond([]byte("to nobody"))
	call.respond([]byte("in time"))
	if got := <-kept; got != "in time" {
		t.Errorf("the caller got %q", got)
	}
	if err := <-over; err != nil {
		t.Error(err)
	}
}

// TestStartedCallsOfSlowReader checks that unread responses do not block the handler, stay within
// the limit, and arrive when the client reads.
func TestStartedCallsOfSlowReader(t *testing.T) {
	testform.Slow(t)
	const calls, responseBytes = 400, 64 << 10
	h := &starts{bytes: responseBytes}
	s := serveStarts(t, h, Options{MaxInFlightBytes: 8 << 20})
	conf := &tls.Config{InsecureSkipVerify: true, NextProtos: []string{Protocol}}
	qc, err := quic.DialAddr(t.Context(), s.Addr().String(), conf, &quic.Config{
		InitialStreamReceiveWindow: 1 << 16, MaxStreamReceiveWindow: 1 << 16})
	if err != nil {
		t.Fatal(err)
	}
	defer qc.CloseWithError(0, "")
	stream, err := qc.OpenStream()
	if err != nil {
		t.Fatal(err)
	}
	stop := make(chan struct{})
	var wg sync.WaitGroup
	wg.Go(func() { // responds at once to whatever begins
		for {
			h.mu.Lock()
			begun := h.begun
			h.begun = nil
			h.mu.Unlock()
			for _, call := range begun {
				call.respond(make([]byte, h.bytes))
				h.given.Add(1)
			}
			select {
			case <-stop:
				return
			case <-time.After(time.Millisecond):
			}
		}
	})
	defer wg.Wait()
	defer close(stop)
	for i := range calls {
		req := appendRequest(nil, uint64(i+1)<<slotBits, 60000, []byte("s"))
		if _, err := stream.Write(req); err != nil {
			t.Fatal(err)
		}
	}
	waitFor(t, s, func(m Metrics) bool { return m.Calls == calls })
	waitUntil(t, func() bool { return h.given.Load() > 0 })
	time.Sleep(50 * time.Millisecond) // lets the server exceed the limit, if it does not enforce it
	given := h.given.Load()
	// Allow for the buffers of the stream and of QUIC, and for the initial size estimate.
	const maximum = 2 * (8 << 20) / responseShare / responseBytes
	if given > maximum {
		t.Errorf("%d answers given while none was read, want up to %d", given, maximum)
	}
	r := newFrameReader(stream, clientSide, 1<<20)
	seen := 0
	for seen < calls {
		if _, err := r.fill(); err != nil {
			t.Fatal(err)
		}
		for {
			f, ok, err := r.next()
			if err != nil {
				t.Fatal(err)
			}
			if !ok {
				break
			}
			if f.status != statusOK {
				t.Fatalf("status %d", f.status)
			}
			seen++
		}
	}
	waitFor(t, s, func(m Metrics) bool { return m.InFlight == 0 })
}
