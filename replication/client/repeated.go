package client

import (
	"context"
	"errors"
	"time"

	"kvd/replication/internal/sender"
	"kvd/replication/wire"
)

// repeats reports whether op is a write in a siblings or lww bucket that the client repeats after
// the failure of a node; see package sender. The node of a local client does so by itself.
func (c *ClusterClient) repeats(r *wire.Ring, op *wire.Op, w *writeState) bool {
	if w.repeated.IsInDoubt() {
		return true
	}
	isPlain := op.Kind == wire.KindWrite || op.Kind == wire.KindBatch
	return isPlain && c.sendsAttempts(r, w) && !c.isLinearizable(op.Key)
}

// callRepeated is callNode for such a write. If an attempt gets no response, it returns a
// *connError, and the next call repeats the write.
func (c *ClusterClient) callRepeated(ctx context.Context, deadline time.Time, addr string,
	op *wire.Op, w *writeState) ([]byte, error) {
	conn, err := c.conn(addr)
	if err != nil {
		return nil, &connError{addr, err}
	}
	for range sender.MaxRefusals {
		sent := *op
		w.repeated.Prepare(&sent, c.clockOf(conn), time.Since(c.born))
		resp, err := c.exchange(ctx, deadline, addr, &sent, 0)
		if errors.Is(err, wire.ErrInDoubt) {
			w.repeated.Abandon()
			w.doubt = err
			sleep(ctx, min(w.repeated.Pause(time.Since(c.born)), time.Until(deadline)))
			return nil, &connError{addr, &lostResponse{err}}
		}
		if err != nil {
			return nil, err
		}
		resp, isFinal := w.repeated.Handle(resp, &conn.clock, time.Since(c.born))
		if !isFinal {
			sleep(ctx, min(w.repeated.Pause(time.Since(c.born)), time.Until(deadline)))
			continue
		}
		body, err := decodeResponse(op, resp)
		switch {
		case !isUnsupported(err) || errors.Is(err, wire.ErrInDoubt):
			return body, err
		case w.repeated.IsInDoubt(): // another node may accept the floor
			return nil, &connError{addr, err}
		}
		w.isPlain = true // the ring is outdated, or the write fails without a ceiling too
		return c.callNode(ctx, deadline, addr, op, 0)
	}
	return nil, &wire.UnavailableError{Need: 1}
}

// clockOf returns the estimate of a node's clock. It begins with that of the node that has sent the
// ring, because a floor from the wrong clock of a client would give a write a future timestamp.
func (c *ClusterClient) clockOf(conn *nodeConn) *sender.Clock {
	t := c.table()
	conn.clock.Assume(t.ring.WallMillis, t.ringAt)
	return &conn.clock
}
