package netquic

import (
	"bytes"
	"context"
	"errors"
	"net"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"kvd/lsm/budget"
)

// holdingRelay is a socket that delays the packets that it sends, and keeps their order.
type holdingRelay struct {
	net.PacketConn
	latency, perByte time.Duration

	mu   sync.Mutex
	free time.Time     // when the link can transmit the next packet
	last chan struct{} // closed when the previous packet has been delivered
}

// hold transmits nothing for d.
func (r *holdingRelay) hold(d time.Duration) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.free = time.Now().Add(d)
}

func (r *holdingRelay) WriteTo(b []byte, to net.Addr) (int, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	wait := max(time.Until(r.free), 0) + time.Duration(len(b))*r.perByte
	packet, previous, done := bytes.Clone(b), r.last, make(chan struct{})
	r.free, r.last = time.Now().Add(wait), done
	time.AfterFunc(wait+r.latency, func() {
		if previous != nil {
			<-previous
		}
		r.PacketConn.WriteTo(packet, to)
		close(done)
	})
	return len(b), nil
}

// dialRelayed returns a connected client whose packets pass through r.
func dialRelayed(t *testing.T, s *Server, r *holdingRelay) *Client {
	t.Helper()
	r.PacketConn = simSocket(t, "127.0.0.1:0")
	c := dial(t, s, Options{socket: r})
	if err := c.Connect(t.Context()); err != nil {
		t.Fatal(err)
	}
	return c
}

// pathRecorder serves all requests with the method named by path.
type pathRecorder struct {
	path     string
	executed atomic.Int64
	deadline atomic.Pointer[time.Time]
}

func (p *pathRecorder) executes(path string) bool {
	if p.path == path {
		p.executed.Add(1)
	}
	return p.path == path
}

func (p *pathRecorder) TryCall(_, dst []byte) ([]byte, bool) { return dst, p.executes("TryCall") }
func (p *pathRecorder) Settle([]byte, []time.Time) []byte    { return nil }
func (p *pathRecorder) Starts([]byte) bool                   { return p.executes("Start") }

func (p *pathRecorder) TryDefer(_, dst []byte) ([]byte, byte, bool) {
	return dst, 0, p.executes("TryDefer")
}

func (p *pathRecorder) Start(_ [][]byte, deadlines []time.Time, responders []func([]byte)) {
	for i, deadline := range deadlines {
		p.deadline.Store(&deadline)
		responders[i](nil)
	}
}

func (p *pathRecorder) Call(ctx context.Context, _, dst []byte) ([]byte, error) {
	deadline, _ := ctx.Deadline()
	p.deadline.Store(&deadline)
	p.executed.Add(1)
	return dst, nil
}

func onEveryPath(t *testing.T, test func(*testing.T, *pathRecorder, *holdingRelay, *Client)) {
	for _, path := range []string{"TryCall", "TryDefer", "Start", "Call"} {
		t.Run(path, func(t *testing.T) {
			inSimulatedTime(t, func(t *testing.T) {
				p, r := &pathRecorder{path: path}, &holdingRelay{latency: time.Millisecond}
				test(t, p, r, dialRelayed(t, serve(t, p, Options{Memory: budget.NewMemory(1 << 30)}), r))
			})
		})
	}
}

func TestHeldRequestIsNotExecutedAfterItsTimeout(t *testing.T) {
	onEveryPath(t, func(t *testing.T, p *pathRecorder, r *holdingRelay, c *Client) {
		for _, size := range []int{1, 100 << 10} {
			r.hold(100 * time.Millisecond) // within the margin
			_, err := c.CallBy(t.Context(), time.Now().Add(100*time.Millisecond), make([]byte, size), nil)
			time.Sleep(time.Second)
			if n := p.executed.Load(); n != 0 || !errors.Is(err, ErrTimeout) {
				t.Errorf("%d bytes: executed %d times after %v", size, n, err)
			}
		}
	})
}

func TestHeldRequestIsNotExecutedAfterCancellation(t *testing.T) {
	onEveryPath(t, func(t *testing.T, p *pathRecorder, r *holdingRelay, c *Client) {
		for range 2 { // the first delay must not widen the margin for ever
			r.hold(300 * time.Millisecond)
			ctx, cancel := context.WithCancel(t.Context())
			time.AfterFunc(50*time.Millisecond, cancel)
			_, err := c.Call(ctx, []byte("x"), nil)
			time.Sleep(11 * time.Second)
			if n := p.executed.Load(); n != 0 || !errors.Is(err, context.Canceled) {
				t.Errorf("executed %d times after %v", n, err)
			}
		}
	})
}

func TestHeldRequestRunsOnceWithTheCallersDeadline(t *testing.T) {
	onEveryPath(t, func(t *testing.T, p *pathRecorder, r *holdingRelay, c *Client) {
		for _, x := range []struct {
			idle, held time.Duration
			size       int
			retries    uint64
		}{{0, 100 * time.Millisecond, 1, 0}, {0, time.Second, 1, 1}, {0, time.Second, 100 << 10, 0},
			{10 * time.Minute, 0, 1, 0}} {
			time.Sleep(x.idle)
			r.hold(x.held)
			deadline, before := time.Now().Add(2*time.Second), c.Metrics().Retries
			_, err := c.CallBy(t.Context(), deadline, make([]byte, x.size), nil)
			n, retries := p.executed.Swap(0), c.Metrics().Retries-before
			if err != nil || n != 1 || retries != x.retries {
				t.Errorf("%+v: executed %d times with %d retries: %v", x, n, retries, err)
			}
			got := p.deadline.Load()
			if got != nil && (got.After(deadline) || deadline.Sub(*got) > 10*time.Millisecond) {
				t.Errorf("%+v: the handler's deadline is off by %v", x, got.Sub(deadline))
			}
		}
	})
}

func TestRequestExpiresBehindOthersOfItsBatch(t *testing.T) {
	inSimulatedTime(t, func(t *testing.T) {
		s := serve(t, serial{}, Options{})
		c := dialRelayed(t, s, &holdingRelay{})
		for range 100 {
			go c.CallBy(t.Context(), time.Now().Add(10*time.Millisecond), nil, nil)
		}
		time.Sleep(time.Second)
		if n := s.Metrics().Calls; n > 10 {
			t.Errorf("%d requests of 1 ms were executed with a timeout of 10 ms", n)
		}
	})
}

func TestSlowLinksAndQueuesCauseFewRefusals(t *testing.T) {
	for name, x := range map[string]struct {
		latency, perByte     time.Duration
		callers, calls, size int
		maxRetries           uint64
	}{
		"80 ms":                  {80 * time.Millisecond, 0, 64, 5, 2000, 0},
		"600 ms":                 {600 * time.Millisecond, 0, 4, 5, 50, 0},
		"large at 256 kbit/s":    {80 * time.Millisecond, 32 * time.Microsecond, 1, 2, 200 << 10, 0},
		"many small at 1 Mbit/s": {80 * time.Millisecond, 8 * time.Microsecond, 200, 3, 2000, 0},
		"queue of one second":    {time.Millisecond, 0, 1000, 8, 50, 1000},
	} {
		t.Run(name, func(t *testing.T) {
			inSimulatedTime(t, func(t *testing.T) {
				r := &holdingRelay{latency: x.latency, perByte: x.perByte}
				c := dialRelayed(t, serve(t, serial{}, Options{}), r)
				var wg sync.WaitGroup
				for range x.callers {
					wg.Go(func() {
						for range x.calls {
							_, err := c.CallBy(t.Context(), time.Now().Add(10*time.Second), make([]byte, x.size), nil)
							if err != nil {
								t.Error(err)
							}
						}
					})
				}
				wg.Wait()
				if n := c.Metrics().Retries; n > x.maxRetries {
					t.Errorf("%d requests were repeated", n)
				}
			})
		})
	}
}
