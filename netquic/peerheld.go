package netquic

import (
	"bytes"
	"time"
)

// maxHoldTime is how long a held message waits for a connection. Dial attempts are about
// maxPeerBackoff apart at most, and one starts immediately when the peer connects to this node.
const maxHoldTime = maxPeerBackoff

// heldQueue buffers messages for a peer that has an incoming connection but no outgoing one. The
// older PeerProtocol uses one connection for each direction, so that happens if the peer connected
// first or the outgoing connection broke. Such messages are typically responses, whose requests
// would time out if they were dropped.
type heldQueue struct {
	messages []heldMessage
	bytes    int
	since    time.Time // when the first message was added
}

type heldMessage struct {
	class Class
	msg   []byte
}

// hold buffers a copy of msg until the outgoing connection opens. It returns false if the peer has
// no incoming connection or the buffer is full. Bulk messages are not held, because a node that
// misses repair data requests it again.
func (pr *peer) hold(class Class, msg []byte) bool {
	if class == Bulk || pr.peers.incomingFrom(pr.name) == nil {
		return false
	}

	pr.mu.Lock()
	defer pr.mu.Unlock()

	if pr.ctx.Err() != nil {
		return false
	}
	if l := pr.current.Load(); l != nil { // the connection has just opened
		return l.send(class, msg)
	}

	h := &pr.held
	// Start a new queue if there is none, or if its messages have waited too long.
	if len(h.messages) == 0 || time.Since(h.since) > maxHoldTime {
		pr.peers.counters.lost.Add(uint64(len(h.messages)))
		*h = heldQueue{since: time.Now()}
	}
	if h.bytes > 0 && h.bytes+messageBytes+len(msg) > pr.peers.o.RequestBytes {
		return false
	}

	h.bytes += messageBytes + len(msg)
	h.messages = append(h.messages, heldMessage{class, bytes.Clone(msg)})
	return true
}

// open sends the held messages on l and makes l the current connection.
func (pr *peer) open(l *peerLink) {
	pr.mu.Lock()
	defer pr.mu.Unlock()
	for _, m := range pr.held.messages {
		if time.Since(pr.held.since) > maxHoldTime || !l.send(m.class, m.msg) {
			pr.peers.counters.lost.Add(1)
		}
	}
	pr.held = heldQueue{}
	pr.current.Store(l)
}

// dropHeld discards the held messages of a peer that has been stopped.
func (pr *peer) dropHeld() {
	pr.mu.Lock()
	pr.peers.counters.lost.Add(uint64(len(pr.held.messages)))
	pr.held = heldQueue{}
	pr.mu.Unlock()
}

// incomingFrom returns the connection on which the named peer sends, or nil.
func (p *Peers) incomingFrom(name string) *peerConn {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.incoming[name]
}
