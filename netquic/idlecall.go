package netquic

import (
	"context"
	"sync"
	"time"
)

// An idle call waits on the server for an event, as a long poll does. A client takes slow calls for
// a sign of overload (see callWindow), and a server reserves memory for the response of each
// running call (see responseGate). Both must exempt idle calls, because a few of them would
// otherwise hold back all other calls on their connection.

// CallIdle is like CallBy, for a request whose handler calls [MarkIdle]. The client does not take
// its duration for a sign of overload.
func (c *Client) CallIdle(ctx context.Context, deadline time.Time, req, dst []byte) (
	[]byte, error) {
	return c.CallBy(idleContext{ctx}, deadline, req, dst)
}

// CallIdleOnce is CallIdle for a caller that can turn to another server. Like a repeatable
// CallOnce, it ends when the server is silent, which takes up to 1.4 s and two round trips.
func (c *Client) CallIdleOnce(ctx context.Context, deadline time.Time, req, dst []byte) (
	[]byte, error) {
	return c.CallOnce(idleContext{ctx}, deadline, req, dst, true)
}

// idleContext marks the context of an idle call.
type idleContext struct{ context.Context }

// suspendCounting stops counting a call as in flight, until the returned function is called.
func (s *session) suspendCounting() (resume func()) {
	s.window.leave(s.inFlight.Add(-1))
	return func() { s.inFlight.Add(1) }
}

// No response is due during an idle call, and the silence detector (silence.go) would ping its
// server 25 times a second. A heartbeat takes the detector's place until it finds the server
// silent. It pings only a connection that has been quiet for several beats, and leaves a busy
// server several more to respond. Like the detector it counts beats, not time.
const (
	beatInterval     = 200 * time.Millisecond
	beatsUntilPing   = 3
	beatsUntilSilent = 2 * beatsUntilPing // two round trips are added
)

// heartbeat watches a session on behalf of its idle calls.
type heartbeat struct {
	mu         sync.Mutex
	calls      int         // of CallIdleOnce, in flight
	timer      *time.Timer // nil while the heartbeat is stopped
	packets    uint64      // received by the last beat
	quietBeats int         // consecutive beats without a packet
}

// keepBeating runs the heartbeat at least until the returned function is called.
func (s *session) keepBeating() (end func()) {
	h := &s.heartbeat
	h.mu.Lock()
	defer h.mu.Unlock()

	h.calls++
	if h.timer == nil {
		h.packets = s.conn.ConnectionStats().PacketsReceived
		h.quietBeats = 0
		h.timer = time.AfterFunc(beatInterval, s.beat)
	}
	return func() {
		h.mu.Lock()
		defer h.mu.Unlock()
		h.calls--
	}
}

// beat runs on the timer of the heartbeat.
func (s *session) beat() {
	h := &s.heartbeat
	h.mu.Lock()
	defer h.mu.Unlock()

	if h.calls == 0 {
		h.timer = nil
		return
	}

	stats := s.conn.ConnectionStats()
	h.quietBeats++
	if stats.PacketsReceived != h.packets {
		h.packets = stats.PacketsReceived
		h.quietBeats = 0
	}

	switch {
	case h.quietBeats == beatsUntilPing:
		s.ping()
	case h.quietBeats >= beatsUntilSilent+int(2*stats.MinRTT/beatInterval):
		s.declareSilent()
	}
	h.timer.Reset(beatInterval)
}

// MarkIdle tells the server that the Handler.Call with this context will wait for an event, and
// have a small response. The server then reserves no memory for the response meanwhile. It must be
// called by that Handler.Call, and does nothing for any other context.
func MarkIdle(ctx context.Context) {
	if c, ok := ctx.(*callContext); ok {
		c.job.stream.conn.gate.add(-c.job.reserved)
		c.job.reserved = 0
	}
}
