package netquic

import (
	"bytes"
	"context"
	"errors"
	"io"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/quic-go/quic-go"

	"kvd/cmd/kvprove/testform"
	"kvd/lsm/budget"
)

// waitForUse waits until the budget holds exactly the state of n idle connections.
func waitForUse(t *testing.T, m *budget.Memory, connections int64) {
	t.Helper()
	eventually(t, func() any { return m.Metrics() },
		func() bool { return m.Metrics().UsedBytes == connections*connectionBytes })
}

func TestRefusedFrameIsSkipped(t *testing.T) {
	inSimulatedTime(t, func(t *testing.T) {
		m := budget.NewMemory(8 << 20)
		c := dial(t, serve(t, echo{}, Options{Memory: m}), Options{})
		other := m.NewAccount(nil)
		other.Charge(5 << 20)
		large := bytes.Repeat([]byte("large"), 200<<10)
		if _, err := c.Call(t.Context(), large, nil); !errors.Is(err, ErrOverloaded) || errors.Is(err, ErrInDoubt) {
			t.Fatalf("without memory: %v", err)
		}
		other.Charge(4 << 20) // a small request needs nothing from the budget
		if resp, err := c.Call(t.Context(), []byte("small"), nil); err != nil || string(resp) != "small" {
			t.Fatalf("after the refusal: %q, %v", resp, err)
		}
		time.AfterFunc(time.Second, other.Close)
		if resp, err := c.Call(t.Context(), large, nil); err != nil || !bytes.Equal(resp, large) {
			t.Fatalf("after waiting for memory: %d bytes, %v", len(resp), err)
		}
		if dials, refused := c.Metrics().Dials, m.Metrics().Refused; dials != 1 || refused != 1 {
			t.Errorf("%d dials, %d refusals", dials, refused)
		}
		waitForUse(t, m, 1)
		c.Close()
		waitForUse(t, m, 0)
	})
}

// holding is a handler that keeps each request for a while, and records the most that it has held.
type holding struct {
	echo
	bytes, peak atomic.Int64
}

func (h *holding) Call(_ context.Context, req, dst []byte) ([]byte, error) {
	n := int64(callBytes + len(req))
	for held, peak := h.bytes.Add(n), h.peak.Load(); held > peak && !h.peak.CompareAndSwap(peak, held); {
		peak = h.peak.Load()
	}
	time.Sleep(100 * time.Millisecond)
	h.bytes.Add(-n)
	return dst, nil
}

func TestRequestsInFlightStayWithinTheBudget(t *testing.T) {
	testform.Slow(t)
	for name, load := range map[string]struct{ callers, bytes int }{"large": {2, 256 << 10}, "small": {400, 10}} {
		t.Run(name, func(t *testing.T) {
			inSimulatedTime(t, func(t *testing.T) {
				m, h := budget.NewMemory(4<<20), new(holding)
				s := serve(t, h, Options{Memory: m})
				var wg sync.WaitGroup
				const clients = 12
				for range clients {
					c, served := dial(t, s, Options{}), new(atomic.Int64)
					wg.Go(func() {
						var calls sync.WaitGroup
						for range load.callers {
							calls.Go(func() {
								if _, err := c.Call(t.Context(), make([]byte, load.bytes), nil); err == nil {
									served.Add(1)
								} else if !errors.Is(err, ErrOverloaded) {
									t.Error(err)
								}
							})
						}
						if calls.Wait(); served.Load() == 0 {
							t.Error("a client has starved")
						}
					})
				}
				if wg.Wait(); h.peak.Load() > m.Limit() {
					t.Errorf("the handler has held %d bytes", h.peak.Load())
				}
				waitForUse(t, m, clients)
			})
		})
	}
}

func TestSlowClientsAreEvictedWhenMemoryIsShort(t *testing.T) {
	request := appendRequest(nil, 1, 60_000, make([]byte, 1<<20))
	for name, misbehave := range map[string]func(*quic.Stream){
		"sender": func(s *quic.Stream) { s.Write(request[:len(request)-1]) },
		"reader": func(s *quic.Stream) { s.Write(bytes.Repeat(request, 2)) },
	} {
		t.Run(name, func(t *testing.T) {
			inSimulatedTime(t, func(t *testing.T) {
				m := budget.NewMemory(6 << 20)
				s := serve(t, echo{}, Options{Memory: m, FrameTimeout: time.Hour})
				qc, stream := rawStream(t, s)
				misbehave(stream)
				time.Sleep(budget.EvictAfter + time.Second)
				if qc.Context().Err() != nil {
					t.Fatal("evicted although nobody needs the memory")
				}
				if _, err := dial(t, s, Options{}).Call(t.Context(), make([]byte, 2<<20), nil); err != nil {
					t.Fatal(err)
				}
				if reason := closedWith(t, qc); reason != ReasonSlowReader || m.Metrics().Evicted != 1 {
					t.Errorf("closed for %v; %+v", reason, m.Metrics())
				}
				waitForUse(t, m, 1)
			})
		})
	}
}

func TestAnnouncedSizeDoesNotTieUpMemory(t *testing.T) {
	inSimulatedTime(t, func(t *testing.T) {
		m := budget.NewMemory(8 << 20)
		s := serve(t, echo{}, Options{Memory: m})
		request := appendRequest(nil, 1, 60_000, make([]byte, 1<<20))
		var slow *quic.Stream
		for range 8 {
			_, slow = rawStream(t, s)
			slow.Write(request[:20<<10])
		}
		if _, err := dial(t, s, Options{}).Call(t.Context(), make([]byte, 1<<20), nil); err != nil {
			t.Fatal(err)
		}
		slow.Write(request[20<<10:])
		header := make([]byte, responseBytes)
		if _, err := io.ReadFull(slow, header); err != nil || header[prefixBytes] != statusOK {
			t.Errorf("the slow request ended with %x, %v", header, err)
		}
	})
}

// amplifier responds to every request at once, with a much larger response.
type amplifier struct{ echo }

func (amplifier) TryCall(_, dst []byte) ([]byte, bool) {
	return append(dst, make([]byte, 8<<10)...), true
}

func TestUnreadResponsesStopTheReaderWhenMemoryIsShort(t *testing.T) {
	inSimulatedTime(t, func(t *testing.T) {
		m := budget.NewMemory(2 << 20)
		s := serve(t, amplifier{}, Options{Memory: m})
		for range 6 {
			_, stream := rawStream(t, s)
			stream.Write(bytes.Repeat(appendRequest(nil, 1, 60_000, nil), 1000))
		}
		time.Sleep(time.Second)
		const lastBatches = 6 * 64 << 10 // each reader has produced one before it stops
		if used := m.Metrics().UsedBytes; used < m.Limit()/2 || used > m.Limit()/8*7+lastBatches {
			t.Errorf("%d bytes are in use", used)
		}
	})
}

func TestIdleConnectionIsEvicted(t *testing.T) {
	inSimulatedTime(t, func(t *testing.T) {
		s := serve(t, echo{}, Options{Memory: budget.NewMemory(2 * 128 << 10)})
		idle, _ := rawStream(t, s)
		busy, late := dial(t, s, Options{}), dial(t, s, Options{})
		if err := busy.Connect(t.Context()); err != nil {
			t.Fatal(err)
		}
		synctest.Wait()
		if err := late.Connect(t.Context()); err == nil {
			t.Fatal("the budget has room for only two connections")
		}
		time.Sleep(budget.EvictAfter + time.Second)
		for _, c := range []*Client{busy, late, busy} {
			if _, err := c.Call(t.Context(), nil, nil); err != nil {
				t.Fatal(err)
			}
		}
		if reason := closedWith(t, idle); reason != ReasonEvicted || busy.Metrics().Dials != 1 {
			t.Errorf("closed for %v; the busy client has dialed %d times", reason, busy.Metrics().Dials)
		}
	})
}
