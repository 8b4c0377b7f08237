package remote

import (
	"container/list"
	"sync"
	"time"
)

// probeInterval is the minimum time between two probes, the requests that bypass a limiter to find
// out whether a hung store has recovered.
const probeInterval = 30 * time.Second

// limiter bounds the total size of the requests in flight, and thereby their number and memory.
// It grants permits in arrival order, so a large request is never overtaken by small ones.
//
// A request that has timed out may still be running, and using its buffer and a thread. Its permit
// is then abandoned, but still counts. If such requests never returned, they would block all others
// forever. A probe outside the limit therefore checks whether the store responds again, and if it
// does, the abandoned permits are written off: they stop counting.
type limiter struct {
	unit     int64 // the minimum that a request counts for, in bytes
	capacity int64 // in bytes

	mu        sync.Mutex
	held      int64     // total size of the granted permits
	abandoned int64     // the part of held whose requests have timed out but not returned
	queue     list.List // of *permit; the first one does not fit

	writeOffs int // how often the abandoned permits have been written off
	probes    int // probes since the permits were abandoned
	nextProbe time.Time
}

// permit is the right to have one request in flight.
type permit struct {
	limiter *limiter
	bytes   int64
	granted chan struct{} // closed when the request may start

	wasQueued bool // whether enqueue could not grant it immediately

	// Guarded by limiter.mu.
	queued      *list.Element // nil once granted
	isAbandoned bool
	writeOffs   int // limiter.writeOffs when the permit was abandoned
}

// enqueue asks for a permit for n bytes and does not block. The caller must release the permit
// exactly once, whether or not it was granted. A request larger than the capacity runs alone.
func (l *limiter) enqueue(n int64) *permit {
	p := &permit{limiter: l, bytes: l.cost(n), granted: make(chan struct{})}
	l.mu.Lock()
	defer l.mu.Unlock()

	p.queued = l.queue.PushBack(p)
	l.grantLocked()
	p.wasQueued = p.queued != nil
	return p
}

// cost returns how much of the capacity a request for n bytes takes.
func (l *limiter) cost(n int64) int64 { return min(max(n, l.unit), l.capacity) }

// claimProbe reports whether a request for n bytes should first probe the store outside the limit,
// because it does not fit and abandoned requests hold capacity. A probe may hang too and keep a
// thread, so the interval grows by one second with each probe.
func (l *limiter) claimProbe(n int64) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.abandoned == 0 || l.held+l.cost(n) <= l.capacity || time.Now().Before(l.nextProbe) {
		return false
	}
	l.nextProbe = time.Now().Add(probeInterval + time.Duration(l.probes)*time.Second)
	l.probes++
	return true
}

// writeOff frees the capacity of the abandoned permits, whose requests may never return.
func (l *limiter) writeOff() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.held -= l.abandoned
	l.abandoned = 0
	l.writeOffs++
	l.grantLocked()
}

// grantLocked grants permits from the front of the queue for as long as they fit.
func (l *limiter) grantLocked() {
	for l.queue.Len() > 0 {
		p := l.queue.Front().Value.(*permit)
		if l.held+p.bytes > l.capacity {
			return
		}
		l.queue.Remove(p.queued)
		l.held += p.bytes
		p.queued = nil
		close(p.granted)
	}
}

// isBusy reports whether half of the capacity is in use or a request is waiting.
func (l *limiter) isBusy() bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.held >= l.capacity/2 || l.queue.Len() > 0
}

// release returns a granted permit, or withdraws one that is still waiting.
func (p *permit) release() {
	l := p.limiter
	l.mu.Lock()
	defer l.mu.Unlock()

	switch {
	case p.queued != nil:
		l.queue.Remove(p.queued)
	case !p.isAbandoned:
		l.held -= p.bytes
	case p.writeOffs == l.writeOffs: // otherwise it has been written off
		l.held -= p.bytes
		l.abandoned -= p.bytes
	}
	l.grantLocked()
}

// abandon records that the request of a granted permit has timed out, but is still running.
func (p *permit) abandon() {
	p.limiter.mu.Lock()
	defer p.limiter.mu.Unlock()
	if p.limiter.abandoned == 0 {
		p.limiter.probes = 0
	}
	p.isAbandoned = true
	p.writeOffs = p.limiter.writeOffs
	p.limiter.abandoned += p.bytes
}

// isStuck reports whether p can be granted only after an abandoned request has returned or has been
// written off.
func (p *permit) isStuck() bool {
	p.limiter.mu.Lock()
	defer p.limiter.mu.Unlock()
	return p.limiter.abandoned+p.bytes > p.limiter.capacity
}
