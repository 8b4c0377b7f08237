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
