package client

import (
	"context"
	"errors"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"kvd/lsm/kv"
	"kvd/replication/wire"
)

// slowStandaloneNode needs a fixed time to transmit each response, as on a slow link. Responses
// share one stream, so the response to an abandoned request still delays those behind it.
type slowStandaloneNode struct {
	transfer time.Duration
	idleAt   time.Time
	reads    int
	probes   atomic.Int32 // sent by another goroutine
}

func (*slowStandaloneNode) Close() error { return nil }

func (n *slowStandaloneNode) Call(ctx context.Context, req, dst []byte) ([]byte, error) {
	if kind := wire.Kind(req[0]); kind == wire.KindRing {
		return wire.AppendError(dst, &wire.MessageError{Kind: kind, Reason: "there is none"}), nil
	}
	if op, err := wire.DecodeOp(req); err != nil || string(op.Key) != "k" {
		n.probes.Add(1)
		return wire.AppendOpError(dst, kv.ErrNotFound), err
	}
	n.reads++
	n.idleAt = time.Now().Add(max(time.Until(n.idleAt), 0) + n.transfer)
	select {
	case <-time.After(time.Until(n.idleAt)):
		return wire.AppendOpError(dst, errors.New("the whole response")), nil
	case <-ctx.Done():
		return dst, ctx.Err()
	}
}

// The client abandoned a read after 400 ms and sent it to the same node again, although that node
// was still transmitting the first response. A value that took seconds to transmit never arrived.
func TestSlowReadOfAStandaloneNodeIsSentOnce(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		node := &slowStandaloneNode{transfer: 3 * time.Second}
		c := NewClusterClient([]string{"a"}, func(string) (Caller, error) { return node, nil }, errors.New("never"))
		defer c.Close()
		_, err := c.Get(t.Context(), []byte("k"), ReadOptions{})
		if e, ok := errors.AsType[*wire.RemoteError](err); !ok || e.Text != "the whole response" {
			t.Errorf("the response did not arrive: %v", err)
		}
		if node.reads != 1 || node.probes.Load() == 0 {
			t.Errorf("the read was sent %d times, with %d probes", node.reads, node.probes.Load())
		}
	})
}
