package client

import (
	"bytes"
	"sync"
	"time"

	"kvd/replication/internal/dynamo/verdict"
	"kvd/replication/internal/sender"
)

// nodeConn is the transport to one node, with the requests in flight on it.
type nodeConn struct {
	Caller
	addr     string
	failover failoverCaller // Caller, if it is one
	inFlight inFlight
	peer     sender.Peer     // what calls know about the node, such as its clock
	samples  verdict.Samples // response times; see slownode.go
}

// isConnected is false for a nil connection, and for a transport that cannot tell.
func (n *nodeConn) isConnected() bool {
	if n == nil {
		return false
	}
	to, ok := n.Caller.(Connector)
	return ok && to.Connected()
}

// Close closes the transport.
func (n *nodeConn) Close() error {
	n.inFlight.stop()
	return n.Caller.Close()
}

// exchange is one attempt: a request that is sent to one node. It is pooled with its buffer.
type exchange struct {
	request []byte // encoded

	// Guarded by inFlight.mu.
	key        []byte
	slowAt     time.Time
	isListed   bool
	prev, next *exchange
}

var exchanges = sync.Pool{New: func() any { return new(exchange) }}

func (a *exchange) recycle() {
	if cap(a.request) <= maxRecycledBytes {
		exchanges.Put(a)
	}
}

// inFlight reports the attempts that a node has not responded to within slowAfter (see node.go), so
// that the client can mark the node as failed. It lists them in the order in which they began, so
// one timer for the oldest serves all. The timer keeps running when that attempt ends, so a busy
// connection resets it about once per slowAfter.
type inFlight struct {
	onSlow func(key []byte) // called without mu; immutable

	mu             sync.Mutex
	oldest, newest *exchange
	timer          *time.Timer
	isArmed        bool // expire will run; always set while an attempt is listed
}

// begin lists an attempt for key, which must not change until end. It returns the current time.
func (f *inFlight) begin(a *exchange, key []byte) time.Time {
	now := time.Now()
	f.mu.Lock()
	defer f.mu.Unlock()

	a.key = key
	a.slowAt = now.Add(slowAfter)
	a.isListed = true
	a.prev = f.newest
	if f.newest == nil {
		f.oldest = a
	} else {
		f.newest.next = a
	}

	f.newest = a
	switch {
	case f.isArmed:
		// The timer is set for an earlier attempt, and expire sets it for the next one.
	case f.timer == nil:
		f.timer = time.AfterFunc(slowAfter, f.expire)
	default:
		f.timer.Reset(slowAfter)
	}
	f.isArmed = true
	return now
}

// end removes an attempt from the list, unless expire has done so.
func (f *inFlight) end(a *exchange) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if a.isListed {
		f.removeLocked(a)
	}
}

func (f *inFlight) removeLocked(a *exchange) {
	if a.prev == nil {
		f.oldest = a.next
	} else {
		a.prev.next = a.next
	}
	if a.next == nil {
		f.newest = a.prev
	} else {
		a.next.prev = a.prev
	}
	a.key = nil
	a.isListed = false
	a.prev = nil
	a.next = nil
}

// expire removes the slow attempts, reports the oldest of them, and sets the timer for the next.
func (f *inFlight) expire() {
	f.mu.Lock()
	now := time.Now()
	hasSlow := func() bool { return f.oldest != nil && !now.Before(f.oldest.slowAt) }
	var key []byte
	isSlow := hasSlow()
	if isSlow {
		key = bytes.Clone(f.oldest.key) // the caller may reuse it as soon as the attempt ends
	}
	for hasSlow() {
		f.removeLocked(f.oldest)
	}

	f.isArmed = f.oldest != nil
	if f.isArmed {
		f.timer.Reset(f.oldest.slowAt.Sub(now))
	}
	f.mu.Unlock()

	if isSlow {
		f.onSlow(key)
	}
}

// stop releases the timer if no attempt needs it.
func (f *inFlight) stop() {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.isArmed && f.oldest == nil && f.timer.Stop() {
		f.isArmed = false
	}
}
