package cluster

import (
	"bytes"
	"time"

	"kvd/replication/internal/member/env"
	"kvd/replication/ring"
)

const (
	// forwardRetryPause is the time between attempts to queue a message for a peer.
	forwardRetryPause = 20 * time.Millisecond
	// forwardRetryTime limits these attempts, because the client has given up by then.
	forwardRetryTime = 10 * time.Second
)

// sendRefused handles a message that the transport has not queued. A few large values fill a peer's
// send queue. The protocols repeat or tolerate the loss of every message except a forwarded request
// and its response: a write must not be forwarded twice, so it would time out with an unknown
// outcome. These two therefore wait for room, for as long as the peer is connected.
func (c *Cluster) sendRefused(e *env.Effect) {
	if kind := env.Kind(e.Message[0]); kind != env.MsgForward && kind != env.MsgForwarded {
		return
	}
	if c.workMemory.queued.TryAdd(len(e.Message)) {
		go c.sendWhenRoom(e.To, uint8(e.Class), bytes.Clone(e.Message))
	}
}

func (c *Cluster) sendWhenRoom(to ring.NodeID, class uint8, message []byte) {
	defer c.workMemory.queued.Remove(len(message))
	for range forwardRetryTime / forwardRetryPause {
		select {
		case <-time.After(forwardRetryPause):
		case <-c.invocations.ctx.Done():
			return
		}
		if !c.core.Env.IsConnected(to) || c.options.Send(to, class, message) {
			return
		}
	}
}
