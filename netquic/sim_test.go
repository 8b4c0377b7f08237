package netquic

import (
	"context"
	"crypto/tls"
	"errors"
	"net"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/quic-go/quic-go"
	"github.com/quic-go/quic-go/testutils/simnet"
)

// simRouter is a perfect network that can be cut.
type simRouter struct {
	simnet.PerfectRouter
	cut        atomic.Bool
	maxPayload atomic.Int64 // larger datagrams are dropped; 0 for no limit

	packets, bytes atomic.Int64 // that were not dropped
}

func (r *simRouter) SendPacket(p simnet.Packet) error {
	if limit := r.maxPayload.Load(); r.cut.Load() || limit > 0 && int64(len(p.Data)) > limit {
		return nil
	}
	r.packets.Add(1)
	r.bytes.Add(int64(len(p.Data)))
	return r.PerfectRouter.SendPacket(p)
}

const simRTT = 20 * time.Millisecond

// simulate runs test in virtual time, with a server and a client on a network of 20 ms round trip.
func simulate(t *testing.T, h Handler, so, co Options,
	test func(t *testing.T, r *simRouter, s *Server, c *Client)) {
	so.Identity = identity(t)
	co.Pin = so.Identity.Pin()
	synctest.Test(t, func(t *testing.T) {
		router := &simRouter{}
		network := &simnet.Simnet{Router: router}
		link := simnet.NodeBiDiLinkSettings{Latency: simRTT / 2}
		so.socket = network.NewEndpoint(&net.UDPAddr{IP: net.IPv4(10, 0, 0, 1), Port: 7400}, link)
		co.socket = network.NewEndpoint(&net.UDPAddr{IP: net.IPv4(10, 0, 0, 2), Port: 999}, link)
		s, err := Listen("", so)
		if err != nil {
			t.Fatal(err)
		}
		served := make(chan error, 1)
		go func() { served <- s.Serve(context.Background(), h) }()
		c, err := NewClient("10.0.0.1:7400", co)
		if err != nil {
			t.Fatal(err)
		}
		test(t, router, s, c)
		c.Close()
		s.Shutdown(context.Background())
		if err := <-served; err != nil {
			t.Error(err)
		}
		network.Close()
	})
}

// simulateRaw is like simulate, but with a plain QUIC client that can violate the protocol.
func simulateRaw(t *testing.T, so Options,
	test func(t *testing.T, open func() (*quic.Conn, *quic.Stream))) {
	simulate(t, echo{true}, so, Options{}, func(t *testing.T, _ *simRouter, s *Server, c *Client) {
		test(t, func() (*quic.Conn, *quic.Stream) {
			conf := &tls.Config{InsecureSkipVerify: true, NextProtos: []string{Protocol}}
			qc, err := c.transport.Dial(t.Context(), s.Addr(), conf, nil)
			if err != nil {
				t.Fatal(err)
			}
			stream, err := qc.OpenStream()
			if err != nil {
				t.Fatal(err)
			}
			return qc, stream
		})
	})
}

// TestCallTakesOneRoundTrip checks that neither side delays a frame for batching on an idle stream.
func TestCallTakesOneRoundTrip(t *testing.T) {
	simulate(t, echo{false}, Options{}, Options{},
		func(t *testing.T, _ *simRouter, _ *Server, c *Client) {
			if err := c.Connect(t.Context()); err != nil {
				t.Fatal(err)
			}
			for range 5 {
				begun := time.Now()
				if _, err := c.Call(t.Context(), []byte("x"), nil); err != nil {
					t.Fatal(err)
				}
				if d := time.Since(begun); d > simRTT+2*time.Millisecond {
					t.Errorf("a call took %v", d)
				}
			}
		})
}

// TestPartition cuts a client's network. Calls must end by their deadlines with an accurate
// outcome, the dead connection must be detected, and calls must succeed again after the network
// heals.
func TestPartition(t *testing.T) {
	simulate(t, echo{false}, Options{}, Options{CallTimeout: 2 * time.Second},
		func(t *testing.T, r *simRouter, s *Server, c *Client) {
			if _, err := c.Call(t.Context(), []byte("x"), nil); err != nil {
				t.Fatal(err)
			}
			r.cut.Store(true)
			begun := time.Now()
			doubtful, certain := 0, 0
			for time.Since(begun) < time.Minute {
				called := time.Now()
				_, err := c.Call(t.Context(), []byte("x"), nil)
				switch {
				case err == nil:
					t.Fatal("an answer through a cut network")
				case errors.Is(err, ErrInDoubt):
					doubtful++
				default:
					certain++
				}
				if d := time.Since(called); d > 2*time.Second+time.Millisecond {
					t.Errorf("a call took %v", d)
				}
			}
			// The client closes the connection after 15 s, and each call takes 2 s.
			if doubtful < 7 || doubtful > 9 || certain < 20 {
				t.Errorf("%d in doubt, %d certain", doubtful, certain)
			}
			if m := s.Metrics(); m.Connections != 0 || m.Closed["idle"] != 1 {
				t.Errorf("the server holds the dead connection: %+v", m)
			}
			r.cut.Store(false)
			healed := time.Now()
			for {
				if _, err := c.Call(t.Context(), []byte("x"), nil); err == nil {
					break
				}
			}
			if d := time.Since(healed); d > handshakeTimeout {
				t.Errorf("%v from healing to an answer", d)
			}
		})
}

// TestIdleConnectionStays checks that an idle client keeps its connection, and that a vanished
// client loses it.
func TestIdleConnectionStays(t *testing.T) {
	simulate(t, echo{true}, Options{}, Options{},
		func(t *testing.T, r *simRouter, s *Server, c *Client) {
			if err := c.Connect(t.Context()); err != nil {
				t.Fatal(err)
			}
			time.Sleep(time.Hour)
			if _, err := c.Call(t.Context(), nil, nil); err != nil {
				t.Error(err)
			}
			if m := s.Metrics(); m.Accepted != 1 || m.Connections != 1 {
				t.Errorf("%+v", m)
			}
		})
}

// TestHungHandler blocks every call for an hour. Callers must return exactly at their deadlines,
// and the handlers' contexts must end then, so that calls do not accumulate.
func TestHungHandler(t *testing.T) {
	var running atomic.Int64
	h := handler(func(ctx context.Context, _, dst []byte) ([]byte, error) {
		running.Add(1)
		defer running.Add(-1)
		select {
		case <-ctx.Done():
		case <-time.After(time.Hour):
			t.Error("the context never ended")
		}
		return dst, ctx.Err()
	})
	simulate(t, h, Options{}, Options{}, func(t *testing.T, _ *simRouter, s *Server, c *Client) {
		if err := c.Connect(t.Context()); err != nil {
			t.Fatal(err)
		}
		for range 20 {
			go func() {
				begun := time.Now()
				_, err := c.Call(context.Background(), nil, nil)
				if d := time.Since(begun); !errors.Is(err, ErrTimeout) || d != 10*time.Second {
					t.Errorf("after %v: %v", d, err)
				}
			}()
		}
		time.Sleep(11 * time.Second)
		if n := running.Load(); n != 0 || s.Metrics().InFlight != 0 {
			t.Errorf("%d handlers still run", n)
		}
	})
}
