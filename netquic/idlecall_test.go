package netquic

import (
	"context"
	"sync"
	"testing"
	"time"
)

// longPoller holds the requests that begin with 'w' until release is closed.
type longPoller struct {
	waiting sync.WaitGroup
	release chan struct{}
}

func (*longPoller) TryCall(_, dst []byte) ([]byte, bool) { return dst, false }

func (h *longPoller) Call(ctx context.Context, req, dst []byte) ([]byte, error) {
	if req[0] == 'w' {
		MarkIdle(ctx)
		h.waiting.Done()
		<-h.release
	}
	return append(dst, req...), nil
}

// The server would otherwise reserve responses for 16 such calls and then admit no others, and the
// client would count them against the window of an overloaded server.
func TestIdleCallsDoNotHoldBackOthers(t *testing.T) {
	const calls = 100
	h := &longPoller{release: make(chan struct{})}
	h.waiting.Add(calls)
	c := dial(t, serve(t, h, Options{}), Options{})
	deadline := time.Now().Add(5 * time.Minute)
	var callers sync.WaitGroup
	for range calls {
		callers.Go(func() {
			if resp, err := c.CallIdle(t.Context(), deadline, []byte("w"), nil); string(resp) != "w" {
				t.Errorf("%q, %v", resp, err)
			}
		})
	}
	h.waiting.Wait()
	s := c.links[0].current.Load()
	s.window.limit.Store(minWindowCalls)
	if _, err := c.CallBy(t.Context(), deadline, []byte("x"), nil); err != nil {
		t.Error(err)
	}
	close(h.release)
	callers.Wait()
	if n := s.inFlight.Load(); n != 0 {
		t.Errorf("%d calls are counted as in flight", n)
	}
}

func TestIdleCallEndsOnlyAtASilentServer(t *testing.T) {
	for _, latency := range []time.Duration{time.Millisecond, 40 * time.Millisecond} {
		inSimulatedTime(t, func(t *testing.T) {
			h := &longPoller{release: make(chan struct{})}
			h.waiting.Add(2)
			defer close(h.release)
			r := &holdingRelay{latency: latency}
			c := dialRelayed(t, serve(t, h, Options{}), r)
			deadline := time.Now().Add(time.Minute)
			once, blocking := make(chan error, 1), make(chan error, 1)
			go func() {
				_, err := c.CallIdleOnce(t.Context(), deadline, []byte("w"), nil)
				once <- err
			}()
			go func() {
				_, err := c.CallIdle(t.Context(), deadline, []byte("w"), nil)
				blocking <- err
			}()
			h.waiting.Wait()

			conn := c.links[0].current.Load().conn
			time.Sleep(2 * time.Second)
			before := conn.ConnectionStats().PacketsSent
			time.Sleep(10 * time.Second)
			if sent := conn.ConnectionStats().PacketsSent - before; sent > 30 {
				t.Errorf("%d packets in 10 idle seconds", sent)
			}
			for range 20 { // a busy server
				r.hold(400 * time.Millisecond)
				time.Sleep(530 * time.Millisecond)
			}
			if len(once) > 0 || c.IsSuspect() {
				t.Fatalf("latency %v: the call has left a server that responds", latency)
			}

			// The relay holds only one direction, so the server must have nothing to retransmit.
			time.Sleep(3 * time.Second)
			for n := conn.ConnectionStats().PacketsReceived; n == conn.ConnectionStats().PacketsReceived; {
				time.Sleep(time.Millisecond)
			}
			time.Sleep(100 * time.Millisecond)
			r.hold(3 * time.Second)
			time.Sleep(1500 * time.Millisecond)
			if len(once) == 0 || !c.IsSuspect() {
				t.Errorf("latency %v: the call still waits for a silent server", latency)
			}
			time.Sleep(3 * time.Second)
			if len(blocking) > 0 {
				t.Errorf("a call without another server has ended: %v", <-blocking)
			}
		})
	}
}
