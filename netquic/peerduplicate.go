package netquic

import (
	"errors"
	"sync"
	"time"
)

// DuplicateHandler is an optional interface of a PeerHandler. It is notified when two nodes use the
// same name. Each of them displaces the other's connections by reconnecting, so messages may reach
// the wrong node.
type DuplicateHandler interface {
	PeerHandler
	// PeerDuplicated reports the addresses of the two nodes, or none if the name is this node's
	// own. It is called again every few seconds while the conflict lasts.
	PeerDuplicated(name string, addrs []string)
}

// duplicateDetector detects two nodes with the same name, which repeatedly replace each other's
// connections. A node that restarts or changes its address replaces its connection only once.
type duplicateDetector struct {
	mu   sync.Mutex
	last map[string]replacement // by name
}

// replacement records that a connection was replaced by another with the same node name. The
// addresses are empty if the name is this node's own.
type replacement struct {
	old, new string
	at       time.Time
	count    int // consecutive alternations between the two addresses
}

const (
	minAlternations   = 3
	maxAlternationGap = 10 * time.Second // longer than the dial backoff of a node
)

// observe records a replacement and reports whether two nodes are alternating under name.
func (t *duplicateDetector) observe(name string, r replacement) bool {
	if r.old == r.new && r.new != "" { // a node has reconnected from the same address
		return false
	}

	t.mu.Lock()
	defer t.mu.Unlock()
	if t.last == nil {
		t.last = map[string]replacement{}
	}

	r.count = 1
	last := t.last[name]
	reversesLast := last.count > 0 && last.old == r.new && last.new == r.old
	if reversesLast && r.at.Sub(last.at) < maxAlternationGap {
		r.count = last.count + 1
	}
	t.last[name] = r
	return r.count >= minAlternations
}

func (t *duplicateDetector) forget(name string) {
	t.mu.Lock()
	delete(t.last, name)
	t.mu.Unlock()
}

// replacedBy is called when next replaces c while c is still registered. It notifies the
// DuplicateHandler if that reveals a duplicate name.
func (c *peerConn) replacedBy(next *peerConn) {
	old := c.remoteAddr()
	addr := next.remoteAddr()
	h, ok := c.peers.handler.(DuplicateHandler)
	if ok && c.peers.duplicates.observe(c.name, replacement{old: old, new: addr, at: time.Now()}) {
		h.PeerDuplicated(c.name, []string{old, addr})
	}
}

// linkEnded is called with the reason why a connection to a peer has ended. ReasonReplaced means
// that the peer has accepted another process under this node's name. If that keeps happening,
// linkEnded notifies the DuplicateHandler.
func (p *Peers) linkEnded(err error) {
	ce, ok := errors.AsType[*CloseError](err)
	if !ok || !ce.Remote || ce.Reason != ReasonReplaced {
		return
	}
	name := p.server.o.Cluster.name
	h, ok := p.handler.(DuplicateHandler)
	if ok && p.duplicates.observe(name, replacement{at: time.Now()}) {
		h.PeerDuplicated(name, nil)
	}
}
