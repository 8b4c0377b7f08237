package netquic

import (
	"context"
	"time"
)

// An idle call waits on the server for an event, as a long poll does. Neither side may count it as
// load: a few such calls would otherwise hold back all others on their connection.

// CallIdle is like CallBy, for a request whose handler calls [MarkIdle]. Its duration does not
// count as queueing.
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
