package cluster

import (
	"bytes"
	"context"

	"kvd/replication/internal/member/env"
	"kvd/replication/ring"
)

// controlQueue passes events to the goroutine that changes the topology. Planning or applying one
// takes milliseconds, for which neither the reader of a peer's requests nor a syncer should stop.
type controlQueue chan env.Event

// controlQueueLength is small, because each message may hold a topology.
const controlQueueLength = 32

// tryAdd queues an event that later ones may overtake. It returns false if the queue is full.
func (q controlQueue) tryAdd(e env.Event) bool {
	select {
	case q <- e:
		return true
	default:
		return false
	}
}

// tryAddVote queues a copy of msg if it belongs to the consensus on the topology, which tolerates
// any order. Other messages about the topology are not queued, because they must take effect before
// the later messages of the same peer.
func (q controlQueue) tryAddVote(from ring.NodeID, msg []byte) bool {
	return len(msg) > 0 && env.Kind(msg[0]) == env.MsgRegister &&
		q.tryAdd(env.Event{Kind: env.EventMessage, From: from, Message: bytes.Clone(msg)})
}

// controlLoop processes the queued events until ctx is done.
func (l *eventLoop) controlLoop(ctx context.Context) {
	for {
		select {
		case e := <-l.control:
			l.step(e)
		case <-ctx.Done():
			return
		}
	}
}
