package netquic

import (
	"time"

	"github.com/quic-go/quic-go"

	"kvd/lsm/budget"
)

// Weigher is an optional interface of the Handler of a connection. It tells a server that has
// Options.Memory how to account for the connection's requests.
type Weigher interface {
	// User returns the name of the user to whose share of the budget the connection belongs, or "".
	User() string
	// Weigh returns the memory that a request needs until its response, given its first byte and
	// its size. Without a Weigher, that is three times the size. Weigh must not block.
	Weigh(kind byte, size int) int
}

const (
	connectionBytes = 48 << 10 // the state of an idle connection with one stream, or of a handshake
	streamBytes     = 32 << 10 // each further stream
	callBytes       = 4 << 10  // a request in flight, apart from its body
	defaultCopies   = 3        // without a Weigher, a request weighs this many times its size
)

// sizes are the limits that follow from the budget, Options.Memory. Buffers and receive windows are
// not reserved from the budget, so these limits keep each kind to a small share of it. The package
// documentation lists the shares under "Memory accounting".
type sizes struct {
	connections   int   // default of Options.MaxConnections
	calls         int   // default of Options.MaxInFlight
	bufferBytes   int   // of a buffer that is kept for reuse
	windowBytes   int64 // initial receive window of a connection
	growthBytes   int64 // by which the receive windows of all clients may grow
	maxWindow     int64 // receive window of a connection
	responseBytes int64 // expected responses of one connection; see responseGate
	requestBytes  int   // the most that one request reserves, so that every legal one can run
	queueBytes    int   // default of a peer's send queue
}

// sizesFor returns the sizes for a budget of limit bytes. 0 means no limit.
func sizesFor(limit int64) sizes {
	if limit == 0 {
		limit = 1 << 40
	}
	return sizes{
		connections:   int(min(max(limit/(128<<10), 1), 1000)),
		calls:         int(min(max(limit/(64<<10), 1), 4096)),
		bufferBytes:   int(min(max(limit/4096, 2*firstBufferBytes), retainBufferBytes)),
		windowBytes:   min(max(limit/2048, 64<<10), connectionWindowBytes),
		growthBytes:   limit / 4,
		maxWindow:     min(max(limit/16, 64<<10), maxConnectionWindowBytes),
		responseBytes: limit / 8,
		requestBytes:  int(min(limit/8*5, 1<<30)),
		queueBytes:    int(min(limit/12, 8<<20)),
	}
}

// limitWindows sizes the receive windows of a server's connections.
func (s *Server) limitWindows(conf *quic.Config) {
	conf.InitialConnectionReceiveWindow = uint64(s.sizes.windowBytes)
	conf.InitialStreamReceiveWindow = uint64(s.sizes.windowBytes / 2)
	conf.MaxConnectionReceiveWindow = uint64(s.sizes.maxWindow)
	conf.MaxStreamReceiveWindow = uint64(s.sizes.maxWindow / 2)
	conf.AllowConnectionWindowIncrease = func(qc *quic.Conn, delta uint64) bool {
		return admissionOf(qc).growWindow(int64(delta))
	}
}

// growWindow reports whether the receive window of an admitted connection may grow by n
// bytes. Peers, the other nodes of the cluster, are not limited. A window never shrinks, so one
// client gets only a sixteenth of the growth that all may have. It gets none while it is sending a
// request that has been refused.
func (a *admission) growWindow(n int64) bool {
	if a.isPeer.Load() {
		return true
	}
	s := a.server
	s.windowsMu.Lock()
	defer s.windowsMu.Unlock()

	exceedsTotal := s.windowGrowth+n > s.sizes.growthBytes
	exceedsShare := a.windowGrowth+n > s.sizes.growthBytes/16
	if a.isClosed || a.isDiscarding.Load() || exceedsTotal || exceedsShare {
		return false
	}
	s.windowGrowth += n
	a.windowGrowth += n
	return true
}

// releaseMemory releases what a connection has held since it was admitted.
func (a *admission) releaseMemory() {
	s := a.server
	s.account.Release(connectionBytes)
	s.windowsMu.Lock()
	defer s.windowsMu.Unlock()
	s.windowGrowth -= a.windowGrowth
	a.isClosed = true
}

// evictIdle closes the connection that has been idle longest, if that is at least
// budget.EvictAfter. It is called when a client is refused, so that its next attempt succeeds.
func (s *Server) evictIdle() {
	if s.o.Memory == nil {
		return
	}

	var oldest *serverConn
	before := time.Now().Add(-budget.EvictAfter).UnixNano()
	for _, c := range s.connections() {
		at := c.lastActive.Load()
		if at < before && c.isAnonymous() {
			at = 0 // anonymous connections are evicted first
		}
		if at < before && c.memory.IsEmpty() { // no calls and no unsent responses
			oldest = c
			before = at
		}
	}

	if oldest != nil {
		go oldest.close(ReasonEvicted, "idle while the server has too many connections")
	}
}

// newAccount returns an account whose eviction closes the connection.
func (c *serverConn) newAccount() *budget.Account {
	return c.server.o.Memory.NewAccount(func() {
		c.close(ReasonSlowReader, "too slow while the server is short of memory")
	})
}

// weigh returns the memory of a request with the given first byte and size.
func (c *serverConn) weigh(kind byte, size int) int {
	n := defaultCopies * size
	if c.weigher != nil {
		n = c.weigher.Weigh(kind, size)
	}
	return min(n, c.server.sizes.requestBytes)
}
