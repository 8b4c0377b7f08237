package netquic

import (
	"context"
	"errors"
	"sync"
	"testing"
	"time"
)

// sleeper responds after as many tenths of a second as the request has bytes.
var sleeper = handler(func(_ context.Context, req, dst []byte) ([]byte, error) {
	time.Sleep(time.Duration(len(req)) * 100 * time.Millisecond)
	return dst, nil
})

func TestSilenceEndsOnlyRepeatableCalls(t *testing.T) {
	inSimulatedTime(t, func(t *testing.T) {
		r := &holdingRelay{latency: time.Millisecond}
		c := dialRelayed(t, serve(t, sleeper, Options{}), r)
		call := func(req []byte, isRepeatable bool) (time.Duration, error) {
			began := time.Now()
			_, err := c.CallOnce(t.Context(), began.Add(5*time.Second), req, nil, isRepeatable)
			return time.Since(began), err
		}
		if took, err := call(make([]byte, 10), true); err != nil || c.IsSuspect() {
			t.Errorf("a slow server that responds to pings: %v after %v; suspect: %v", err, took, c.IsSuspect())
		}
		time.Sleep(time.Second)

		r.hold(time.Second)
		took, err := call(nil, true)
		if !errors.Is(err, ErrInDoubt) || took < 100*time.Millisecond || took > 140*time.Millisecond || !c.IsSuspect() {
			t.Errorf("a silent server: %v after %v; suspect: %v", err, took, c.IsSuspect())
		}
		if took, err := call(nil, false); err != nil {
			t.Errorf("a call that cannot be repeated: %v after %v", err, took)
		}
		for _, want := range []bool{true, false} {
			if time.Sleep(1500 * time.Millisecond); c.IsSuspect() != want {
				t.Errorf("suspect after it has recovered: %v", !want)
			}
		}
		if m := c.Metrics(); m.Late > 1 {
			t.Errorf("%d responses count as late", m.Late)
		}
	})
}

// The caller turns to another server, instead of waiting until this one is back.
func TestCallOnceDoesNotWaitForAStoppedServer(t *testing.T) {
	inSimulatedTime(t, func(t *testing.T) {
		s := serve(t, sleeper, Options{})
		c := dialRelayed(t, s, &holdingRelay{latency: time.Millisecond})
		go s.Shutdown(t.Context())
		began := time.Now()
		_, err := c.CallOnce(t.Context(), began.Add(5*time.Second), nil, nil, false)
		if took := time.Since(began); err == nil || errors.Is(err, ErrInDoubt) || took > 10*time.Millisecond {
			t.Errorf("%v after %v", err, took)
		}
	})
}

// A server that has moved to another address does not reset its connections.
func TestSilentConnectionIsReplaced(t *testing.T) {
	simulate(t, sleeper, Options{}, Options{}, func(t *testing.T, r *simRouter, s *Server, c *Client) {
		if err := c.Connect(t.Context()); err != nil {
			t.Fatal(err)
		}
		write := make(chan error)
		go func() {
			_, err := c.CallOnce(t.Context(), time.Now().Add(10*time.Second), make([]byte, 70), nil, false)
			write <- err
		}()
		time.Sleep(simRTT)
		r.cut.Store(true)
		if time.Sleep(2500 * time.Millisecond); c.Connected() {
			t.Error("new calls still use the silent connection")
		}
		r.cut.Store(false)
		if err := errors.Join(c.Connect(t.Context()), <-write); err != nil {
			t.Errorf("the call in flight must get its response: %v", err)
		}
		time.Sleep(time.Second)
		if m := s.Metrics(); m.Accepted != 2 || m.Connections != 1 {
			t.Errorf("%+v", m)
		}
	})
}

// A write that is still waiting for its turn can be sent to another server.
func TestQueuedWriteIsNotSentOnAReplacedConnection(t *testing.T) {
	simulate(t, sleeper, Options{}, Options{}, func(t *testing.T, r *simRouter, _ *Server, c *Client) {
		if err := c.Connect(t.Context()); err != nil {
			t.Fatal(err)
		}
		r.cut.Store(true)
		c.links[0].current.Load().window.limit.Store(1)
		go c.CallOnce(t.Context(), time.Now().Add(3010*time.Millisecond), nil, nil, false)
		time.Sleep(time.Second)
		_, err := c.CallOnce(t.Context(), time.Now().Add(10*time.Second), nil, nil, false)
		if !errors.Is(err, errNotConnected) || errors.Is(err, ErrInDoubt) {
			t.Error(err)
		}
	})
}

// A client calls a suspect server only if all servers are slow, and must not add to their load.
func TestCallToSuspectServerOutlastsAShortSilence(t *testing.T) {
	inSimulatedTime(t, func(t *testing.T) {
		r := &holdingRelay{latency: time.Millisecond}
		c := dialRelayed(t, serve(t, sleeper, Options{}), r)
		for i, step := range []struct {
			silence time.Duration
			want    error
		}{{0, nil}, {150 * time.Millisecond, ErrInDoubt}, {150 * time.Millisecond, nil}, {time.Second, ErrInDoubt}} {
			r.hold(step.silence)
			_, err := c.CallOnce(t.Context(), time.Now().Add(5*time.Second), nil, nil, true)
			if !errors.Is(err, step.want) {
				t.Errorf("call %d: %v, want %v", i, err, step.want)
			}
			time.Sleep(500 * time.Millisecond)
		}
	})
}

func TestLongerRouteIsNotSilence(t *testing.T) {
	inSimulatedTime(t, func(t *testing.T) {
		r := &holdingRelay{latency: time.Millisecond}
		c := dialRelayed(t, serve(t, sleeper, Options{}), r)
		// A route that is short again must also shorten the time until the server is silent.
		for _, latency := range []time.Duration{time.Millisecond, 150 * time.Millisecond, time.Millisecond} {
			r.mu.Lock()
			r.latency = latency
			r.mu.Unlock()
			for i := range 10 {
				_, err := c.CallOnce(t.Context(), time.Now().Add(5*time.Second), nil, nil, true)
				if i >= 5 && (err != nil || c.IsSuspect()) {
					t.Errorf("call %d with a latency of %v: %v; suspect: %v", i, latency, err, c.IsSuspect())
				}
				time.Sleep(3 * time.Second)
			}
		}
		r.hold(200 * time.Millisecond)
		_, err := c.CallOnce(t.Context(), time.Now().Add(5*time.Second), nil, nil, true)
		if !errors.Is(err, ErrInDoubt) {
			t.Errorf("a silent server: %v", err)
		}
	})
}

// The first calls of a connection waited until their deadline for the check of a dead server.
func TestSilenceEndsTheCheckOfAServer(t *testing.T) {
	inSimulatedTime(t, func(t *testing.T) {
		r := &holdingRelay{latency: time.Millisecond}
		c := dialRelayed(t, serve(t, sleeper, Options{}), r)
		c.CheckServer(func(call func([]byte) ([]byte, error)) (bool, error) {
			_, err := call(nil)
			return true, err
		})
		time.Sleep(time.Second)
		r.hold(5 * time.Second)
		var calls sync.WaitGroup
		for range 10 {
			calls.Go(func() {
				began := time.Now()
				_, err := c.CallOnce(t.Context(), began.Add(3*time.Second), nil, nil, true)
				if took := time.Since(began); err == nil || errors.Is(err, ErrInDoubt) || took > 140*time.Millisecond {
					t.Errorf("%v after %v", err, took)
				}
			})
		}
		calls.Wait()
	})
}

func TestDelayedRoundTripCountsOnce(t *testing.T) {
	inSimulatedTime(t, func(t *testing.T) {
		d := silenceDetector{epoch: time.Now()}
		d.minRTT.Set(time.Millisecond, 0)
		for range 10 {
			time.Sleep(11 * time.Second)
			d.noteRoundTrip(time.Second, time.Second/8)
		}
		if got, _ := d.minRTT.Get(); got > 25*time.Millisecond {
			t.Errorf("one delayed sample has raised the minimum to %v", got)
		}
	})
}
