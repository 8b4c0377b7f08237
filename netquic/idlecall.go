package netquic

import (
	"context"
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

// idleContext marks the context of an idle call.
type idleContext struct{ context.Context }

// suspendCounting stops counting a call as in flight, until the returned function is called.
func (s *session) suspendCounting() (resume func()) {
	s.window.leave(s.inFlight.Add(-1))
	return func() { s.inFlight.Add(1) }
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
