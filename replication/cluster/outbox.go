package cluster

import (
	"bytes"
	"context"
	"time"

	"kvd/lsm/budget"
	"kvd/replication/internal/core"
	"kvd/replication/internal/member/env"
	"kvd/replication/ring"
)

// outbox passes the messages of the core to the transport, which refuses a message if the queue of
// its peer is full. A few large values fill that queue. The protocols repeat or tolerate the loss
// of every message except a forwarded request and its response: a write must not be forwarded
// twice, so it would time out with an unknown outcome. These two therefore wait for free space, for
// as long as the peer is connected.
type outbox struct {
	transport func(to ring.NodeID, class uint8, message []byte) bool // Options.Send
	core      *core.Core
	waiting   *budget.Lease   // the memory of the messages that wait
	running   context.Context // canceled when the node stops
}

const (
	// forwardRetryPause is the time between attempts to queue a message for a peer.
	forwardRetryPause = 20 * time.Millisecond
	// forwardRetryTime limits these attempts, because the client has given up by then.
	forwardRetryTime = 10 * time.Second
)

// send performs an EffectSend.
func (o *outbox) send(e *env.Effect) {
	if o.transport(e.To, uint8(e.Class), e.Message) {
		return
	}
	if kind := env.Kind(e.Message[0]); kind != env.MsgForward && kind != env.MsgForwarded {
		return
	}
	if o.waiting.TryAdd(len(e.Message)) {
		go o.retry(e.To, uint8(e.Class), bytes.Clone(e.Message))
	}
}

func (o *outbox) retry(to ring.NodeID, class uint8, message []byte) {
	defer o.waiting.Remove(len(message))
	for range forwardRetryTime / forwardRetryPause {
		select {
		case <-time.After(forwardRetryPause):
		case <-o.running.Done():
			return
		}
		if !o.core.Env.IsConnected(to) || o.transport(to, class, message) {
			return
		}
	}
}
