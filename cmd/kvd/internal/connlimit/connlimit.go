// Package connlimit bounds the TCP connections of a node, summed over all ports and including
// incomplete TLS handshakes, so that clients cannot take the file descriptors of the storage
// engine. At the limit, a new connection replaces an idle one that is cheap to lose. If there is
// none, the client gets its protocol's error at once. The admin port has a reserve.
//
// The pool also bounds the memory of connections. Each is charged ActiveBytes, except while it is
// suspended: it is then idle, has freed its buffers, and is charged for what remains.
//
// A nil *Pool has no limit, and its slots are nil. All methods accept a nil receiver, except
// Refuse, which a nil pool never requires. They are safe for concurrent use, but only the goroutine
// that serves a connection may suspend and activate it.
package connlimit

import (
	"container/list"
	"crypto/tls"
	"io"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"kvd/lsm/budget"
)

const (
	// adminReserve is the number of connections beyond the limit that only the admin port gets.
	adminReserve = 8
	// maxRefusing limits the refused connections that are still open to receive their error.
	maxRefusing = 16
	// Overhead is the number of descriptors that a Pool can use beyond its limit.
	Overhead = adminReserve + maxRefusing

	// minIdle protects a client whose request is on its way from being replaced.
	minIdle = time.Second
	// refusalTimeout limits the time to deliver the error to a refused client.
	refusalTimeout = time.Second
)

// State says whether a connection may be closed to admit another.
type State int

const (
	// Anonymous is the state of a new connection, until its client has sent a request that it is
	// allowed to send. Such connections are closed first.
	Anonymous State = iota
	// KeepAlive is an idle HTTP connection, which a client expects the server to close at any time.
	KeepAlive
	// InUse is a connection that is never closed for another.
	InUse
)

// Pool holds the connections of one node, each in a Slot. The package comment describes its limits.
type Pool struct {
	limit    int           // connections
	memory   int64         // bytes
	permits  chan struct{} // semaphore; see permitShare in memory.go
	refusing chan struct{} // semaphore; see maxRefusing
	reserve  *Pool         // for admin connections that do not fit

	refused atomic.Uint64
	used    atomic.Int64 // the bytes of all slots; written under mu

	mu       sync.Mutex
	open     int
	idle     [InUse]list.List // of *Slot, by state, longest idle first
	evicted  uint64
	share    int64           // the bytes that are not charged to lender; see BorrowAbove
	lender   *budget.Account // an account in the node's budget for requests
	borrowed int64           // the bytes beyond share, which are charged to lender
}

// Slot is the place of one connection in a Pool.
type Slot struct {
	pool  *Pool
	evict func()

	// These fields belong to the goroutine that serves the connection.
	isSuspended bool
	hasPermit   bool // the connection is active although the pool was full; see Activate

	// The remaining fields are guarded by pool.mu.
	bytes      int64 // the memory that the connection is charged
	state      State
	since      time.Time     // when the state was entered, unless it is InUse
	position   *list.Element // in pool.idle, or nil
	isReleased bool
}

// NewPool returns a pool for at most limit connections, which share the given bytes of memory.
func NewPool(limit int, memory int64) *Pool {
	return &Pool{limit: limit, memory: memory, refusing: make(chan struct{}, maxRefusing),
		permits: make(chan struct{}, max(memory/permitShare/ActiveBytes, 1)),
		reserve: &Pool{limit: adminReserve, memory: adminReserve * ActiveBytes}}
}

// Metrics describes a Pool.
type Metrics struct {
	Limit   int    `json:"limit"` // rises as connections are suspended
	Open    int    `json:"open"`
	Refused uint64 `json:"refused"`
	Evicted uint64 `json:"evicted"` // idle connections that were closed to make room
}

// Metrics returns the current use and the counters.
func (p *Pool) Metrics() Metrics {
	if p == nil {
		return Metrics{}
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	return Metrics{Limit: p.open + p.freeSlotsLocked(), Open: p.open, Refused: p.refused.Load(),
		Evicted: p.evicted}
}

// Admit takes a slot for a new client connection, in the state Anonymous. evict must close the
// connection promptly. It is called at most once, on any goroutine, and with no lock of the pool
// held. If ok is false, the caller must pass the connection to Refuse.
func (p *Pool) Admit(evict func()) (s *Slot, ok bool) {
	if p == nil {
		return nil, true
	}

	p.mu.Lock()
	victims := p.releaseIdleLocked(Anonymous, func() bool { return p.freeSlotsLocked() > 0 })
	if p.freeSlotsLocked() > 0 {
		s = &Slot{pool: p, evict: evict}
		p.open++
		s.chargeLocked(ActiveBytes)
		s.enterLocked(Anonymous)
	}
	p.mu.Unlock()

	for _, victim := range victims {
		victim.evict()
	}
	return s, s != nil
}

// releaseIdleLocked releases idle slots whose State is at least the given one, until isEnough
// returns true or none is left. It returns them, and the caller must evict them after it has
// unlocked mu.
func (p *Pool) releaseIdleLocked(from State, isEnough func() bool) (victims []*Slot) {
	for !isEnough() {
		victim := p.victimLocked(from)
		if victim == nil {
			break
		}
		victim.releaseLocked()
		p.evicted++
		victims = append(victims, victim)
	}
	return victims
}

// admitAdmin is Admit for the admin port.
func (p *Pool) admitAdmin(evict func()) (s *Slot, ok bool) {
	if s, ok = p.Admit(evict); ok {
		return s, true
	}
	return p.reserve.Admit(evict)
}

// victimLocked returns the next connection to close, or nil if there is none.
func (p *Pool) victimLocked(from State) *Slot {
	for state := from; state < InUse; state++ {
		if first := p.idle[state].Front(); first != nil {
			if s := first.Value.(*Slot); time.Since(s.since) >= minIdle {
				return s
			}
		}
	}
	return nil
}

// Refuse sends message to a client that was not admitted, and closes the connection. It does not
// wait for the client. config is nil for a port without TLS.
func (p *Pool) Refuse(conn net.Conn, config *tls.Config, message string) {
	p.refused.Add(1)
	_ = conn.SetDeadline(time.Now().Add(refusalTimeout))
	select {
	case p.refusing <- struct{}{}:
	default:
		// Too many refusals are in progress, so this one gets no goroutine and no TLS handshake.
		if config == nil {
			_, _ = io.WriteString(conn, message) // fits the empty buffer of the socket
		}
		_ = conn.Close()
		return
	}

	go func() {
		defer func() { <-p.refusing }()
		defer conn.Close()
		client := conn
		if config != nil {
			client = tls.Server(conn, config)
		}
		_, _ = io.WriteString(client, message)
		drain(client)
	}()
}

// drain ends the output, and gives the client time to close the connection first. Closing a socket
// with unread input resets the connection, which can lose the last output.
func drain(conn net.Conn) {
	if half, ok := conn.(interface{ CloseWrite() error }); ok && half.CloseWrite() == nil {
		_ = conn.SetReadDeadline(time.Now().Add(refusalTimeout))
		_, _ = io.Copy(io.Discard, conn)
	}
}

// Set changes the state of the connection. It returns false if the connection has been evicted, in
// which case no further request may be executed for it.
func (s *Slot) Set(state State) bool {
	if s == nil {
		return true
	}
	s.pool.mu.Lock()
	defer s.pool.mu.Unlock()
	if !s.isReleased && state != s.state {
		s.enterLocked(state)
	}
	return !s.isReleased
}

// Touch restarts the idle time of the connection, which gives a request of an anonymous client a
// second to complete.
func (s *Slot) Touch() {
	if s == nil {
		return
	}
	s.pool.mu.Lock()
	defer s.pool.mu.Unlock()
	s.enterLocked(s.state)
}

func (s *Slot) enterLocked(state State) {
	if s.position != nil {
		s.pool.idle[s.state].Remove(s.position)
		s.position = nil
	}
	s.state = state
	if state != InUse {
		s.since = time.Now()
		s.position = s.pool.idle[state].PushBack(s)
	}
}

// Release frees the slot after its connection has been closed. Further calls do nothing.
func (s *Slot) Release() {
	if s == nil {
		return
	}
	s.pool.mu.Lock()
	defer s.pool.mu.Unlock()
	s.returnPermit()
	s.releaseLocked()
}

func (s *Slot) releaseLocked() {
	if !s.isReleased {
		s.enterLocked(InUse) // removes the slot from the idle lists
		s.chargeLocked(0)
		s.isReleased = true
		s.pool.open--
	}
}
