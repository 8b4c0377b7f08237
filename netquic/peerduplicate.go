package netquic

import (
	"errors"
	"sync"
	"time"
)

// TwinHandler is an optional interface of a PeerHandler. It is notified when two nodes use the same
// name. Each of them displaces the other's connections by reconnecting, so messages may reach the
// wrong node.
type TwinHandler interface {
	PeerHandler
	// PeerTwins reports the addresses of the two nodes, or none if the name is this node's own. It
	// is called again every few seconds while the conflict lasts.
	PeerTwins(name string, addrs []string)
}

// duplicateDetector notices by the connections that are replaced when two nodes take turns. A node that is
// started anew or moves replaces its own once.
type duplicateDetector struct {
	mu   sync.Mutex
	last map[string]replacement // by name
}

// replacement is how a connection ended: by another one of the same name. Addresses are empty for this
// node's own connections, which only another process can replace.
type replacement struct {
	old, new string
	at       time.Time
	count    int // in a row
}

const (
	minAlternations   = 3
	maxAlternationGap = 10 * time.Second // more than a node waits before it connects again
)

// observe notes that a connection was replaced and reports whether two nodes take turns.
func (t *duplicateDetector) observe(name string, r replacement) bool {
	if r.old == r.new && r.new != "" {
		return false
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.last == nil {
		t.last = map[string]replacement{}
	}
	r.count = 1
	if last := t.last[name]; last.old == r.new && last.new == r.old && last.count > 0 &&
		r.at.Sub(last.at) < maxAlternationGap {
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

// replacedBy is told that a connection of a peer was still in use when another one came.
func (c *peerConn) replacedBy(next *peerConn) {
	old, addr := c.qc.RemoteAddr().String(), next.qc.RemoteAddr().String()
	h, ok := c.p.h.(TwinHandler)
	if ok && c.p.duplicates.observe(c.name, replacement{old: old, new: addr, at: time.Now()}) {
		h.PeerTwins(c.name, []string{old, addr})
	}
}

// linkEnded looks whether a connection of this node was ended by another process of its name.
func (p *Peers) linkEnded(err error) {
	ce, ok := errors.AsType[*CloseError](err)
	if !ok || !ce.Remote || ce.Reason != ReasonReplaced {
		return
	}
	name := p.s.o.Cluster.name
	if h, ok := p.h.(TwinHandler); ok && p.duplicates.observe(name, replacement{at: time.Now()}) {
		h.PeerTwins(name, nil)
	}
}
