package netquic

import (
	"context"
	"net"
	"sync"
	"sync/atomic"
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
	for _, latency := range []time.Duration{time.Millisecond, 80 * time.Millisecond} { // of a round trip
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

// deafSocket discards the packets that arrive while isDeaf is set.
type deafSocket struct {
	net.PacketConn
	isDeaf atomic.Bool
}

func (s *deafSocket) ReadFrom(b []byte) (int, net.Addr, error) {
	for {
		if n, from, err := s.PacketConn.ReadFrom(b); err != nil || !s.isDeaf.Load() {
			return n, from, err
		}
	}
}

// The server hangs at each point of the heartbeat's cycle, in turn.
func TestIdleCallLeavesADistantServerInTime(t *testing.T) {
	const roundTrip = 80 * time.Millisecond
	for offset := time.Duration(0); offset < time.Second; offset += 70 * time.Millisecond {
		inSimulatedTime(t, func(t *testing.T) {
			h := &longPoller{release: make(chan struct{})}
			h.waiting.Add(1)
			defer close(h.release)
			socket := &deafSocket{PacketConn: simSocket(t, "127.0.0.1:0")}
			c := dial(t, serve(t, h, Options{}), Options{socket: &holdingRelay{PacketConn: socket, latency: roundTrip}})
			if err := c.Connect(t.Context()); err != nil {
				t.Fatal(err)
			}
			ended := make(chan time.Time, 1)
			go func() {
				_, _ = c.CallIdleOnce(t.Context(), time.Now().Add(time.Minute), []byte("w"), nil)
				ended <- time.Now()
			}()
			if time.Sleep(5*time.Second + offset); len(ended) > 0 {
				t.Fatal("the call has left a server that responds")
			}

			socket.isDeaf.Store(true)
			hungAt := time.Now()
			if took := (<-ended).Sub(hungAt); took > 1400*time.Millisecond {
				t.Errorf("offset %v: the call ends %v after the last packet", offset, took)
			}
			socket.isDeaf.Store(false)
			time.Sleep(3 * time.Second)
		})
	}
}
