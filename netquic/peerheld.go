package netquic

import (
	"bytes"
	"time"
)

// maxHoldTime is how long a message waits for a connection. Attempts to get one follow each other
// within maxPeerBackoff, and at once when the peer itself has connected.
const maxHoldTime = maxPeerBackoff

// heldQueue are messages for a peer that has a connection to this node while there is none to it: it was
// faster with connecting, or one of the two has broken. What is sent then are answers to what it
// asks, for which it would wait in vain.
type heldQueue struct {
	messages []heldMessage
	bytes    int
	since    time.Time // of the first
}

type heldMessage struct {
	class Class
	msg   []byte
}

// hold keeps a copy of a message until there is a connection, if the peer has one to this node and
// there is room. Repair is not kept: whoever lacks it asks again.
func (pr *peer) hold(class Class, msg []byte) bool {
	if class == Bulk || !pr.p.connectedFrom(pr.name) {
		return false
	}
	pr.mu.Lock()
	defer pr.mu.Unlock()
	if pr.ctx.Err() != nil {
		return false
	}
	if l := pr.current.Load(); l != nil { // it has just come
		return l.send(class, msg)
	}
	h := &pr.held
	if len(h.messages) == 0 || time.Since(h.since) > maxHoldTime {
		pr.p.counters.lost.Add(uint64(len(h.messages)))
		*h = heldQueue{since: time.Now()}
	}
	if h.bytes > 0 && h.bytes+messageBytes+len(msg) > pr.p.o.RequestBytes {
		return false
	}
	h.bytes += messageBytes + len(msg)
	h.messages = append(h.messages, heldMessage{class, bytes.Clone(msg)})
	return true
}

// open has messages sent on l from now on, first those that were held.
func (pr *peer) open(l *peerLink) {
	pr.mu.Lock()
	defer pr.mu.Unlock()
	for _, m := range pr.held.messages {
		if time.Since(pr.held.since) > maxHoldTime || !l.send(m.class, m.msg) {
			pr.p.counters.lost.Add(1)
		}
	}
	pr.held = heldQueue{}
	pr.current.Store(l)
}

// dropHeld is called when there will be no connection any more.
func (pr *peer) dropHeld() {
	pr.mu.Lock()
	pr.p.counters.lost.Add(uint64(len(pr.held.messages)))
	pr.held = heldQueue{}
	pr.mu.Unlock()
}

func (p *Peers) connectedFrom(name string) bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.incoming[name] != nil
}
