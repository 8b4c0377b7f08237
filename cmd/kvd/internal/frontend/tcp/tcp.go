// Package tcp is the TCP server that the Redis and memcached front ends share. It accepts
// long-lived connections and enforces their timeouts and memory limits. Each front end parses and
// executes its own protocol in a [Session].
//
//	tcp.go            the listener, and state shared by all connections
//	conn.go           one connection
//	buffer.go         the input buffer of a connection
//	outbox.go         replies that the client has not read yet
//	session.go        the interface that a front end implements
//	loop_linux.go     an event loop that serves many connections on one goroutine
//	socket_linux.go   one connection of an event loop
package tcp

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"runtime/debug"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/semaphore"
)

// Options configure a Server.
type Options struct {
	Protocol string      // the name used in logs and errors
	TLS      *tls.Config // nil disables TLS; may require client certificates
	Logger   *slog.Logger
	// Open creates the session of a new connection.
	Open func(c *Conn) Session
	// ExecuteGroup executes the pending commands of a prefix of all as one batch, and returns the
	// length of that prefix. If it is set, every session must implement Shared. If it is nil, each
	// connection has its own goroutine.
	ExecuteGroup func(all []Session) int
	// TooMany is sent to a client that is rejected because of the connection limit.
	TooMany string
}

const (
	maxConnections = 16 << 10
	// commandBytes limits the memory that all connections together use for commands beyond 64 KiB
	// each. replyBytes is the same limit for replies.
	commandBytes = 256 << 20
	replyBytes   = 512 << 20
	// handshakeTimeout limits the TLS handshake.
	handshakeTimeout = 10 * time.Second
)

// Connections is the connection limit. It leaves half of the file descriptors to the store.
var Connections = min(maxConnections, maxOpenFiles()/2)

// Server is a listener and its connections. Listen, Start, Shutdown and Close are called in this
// order.
type Server struct {
	// Context is canceled by Close.
	Context context.Context

	o             Options
	end           context.CancelFunc
	listener      net.Listener
	commandMemory *semaphore.Weighted
	replyMemory   *semaphore.Weighted
	queued        *semaphore.Weighted
	isClosing     atomic.Bool

	mu      sync.Mutex
	conns   map[*Conn]bool
	last    int64 // the last connection ID assigned
	loops   []*loop
	running sync.WaitGroup
}

// New returns a server that is not listening yet.
func New(o Options) *Server {
	s := &Server{o: o, commandMemory: semaphore.NewWeighted(commandBytes),
		replyMemory: semaphore.NewWeighted(replyBytes), conns: make(map[*Conn]bool),
		queued: semaphore.NewWeighted(maxTotalQueuedBytes)}
	s.Context, s.end = context.WithCancel(context.Background())
	return s
}

// Listen binds the port. Clients that connect wait until Start.
func (s *Server) Listen(addr string) (err error) {
	if s.listener, err = net.Listen("tcp", addr); err != nil {
		return fmt.Errorf("start the %s front end: %w", s.o.Protocol, err)
	}
	return nil
}

// Addr returns the listening address.
func (s *Server) Addr() net.Addr { return s.listener.Addr() }

// Count returns how many clients are connected.
func (s *Server) Count() int {
	s.mu.Lock()
	defer s.mu.Unlock()
	return len(s.conns)
}

// Start begins accepting connections in the background.
func (s *Server) Start() {
	if s.o.ExecuteGroup != nil && s.o.TLS == nil {
		s.startLoops()
	}
	s.running.Go(func() {
		for {
			conn, err := s.listener.Accept()
			switch {
			case errors.Is(err, net.ErrClosed):
				return
			case err != nil: // for example, too many open files
				s.o.Logger.Warn("cannot accept a client connection", "protocol", s.o.Protocol,
					"error", err)
				time.Sleep(100 * time.Millisecond)
				continue
			}
			s.admit(conn, s.o.TLS)
		}
	})
}

// Admit serves a connection, unless there are too many.
func (s *Server) Admit(conn net.Conn) { s.admit(conn, nil) }

func (s *Server) admit(conn net.Conn, config *tls.Config) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if len(s.conns) >= Connections || s.isClosing.Load() {
		if config != nil {
			conn = tls.Server(conn, config)
		}
		s.running.Go(func() {
			_ = conn.SetDeadline(time.Now().Add(time.Second))
			_, _ = conn.Write([]byte(s.o.TooMany))
			_ = conn.Close()
		})
		return
	}
	s.last++
	c := &Conn{Conn: conn, ID: s.last, server: s}
	s.conns[c] = true
	s.share(c)
	c.outbox = newOutbox(c.Conn, s.queued, func() {
		s.o.Logger.Warn("disconnected a client that does not read its replies",
			"protocol", s.o.Protocol, "client", c.RemoteAddr().String(),
			"waited", ReplyTimeout.String(), "max_queued_bytes", maxQueuedBytes)
	})
	if c.writer = c.outbox; config != nil {
		c.Conn = tls.Server(c.outbox, config)
		c.writer = c.Conn
	}
	c.session = s.o.Open(c)
	s.start(c)
}

// start serves a connection on a new goroutine until it is idle or closed.
func (s *Server) start(c *Conn) {
	c.isNonBlocking = false
	s.running.Go(func() {
		if s.serve(c) && c.loop.giveBack(c) == nil {
			return
		}
		c.session.End()
		c.release()
		s.mu.Lock()
		defer s.mu.Unlock()
		delete(s.conns, c)
	})
}

func (s *Server) serve(c *Conn) (isIdle bool) {
	defer func() {
		if why := recover(); why != nil {
			s.logFault(why)
		}
	}()
	if t, ok := c.Conn.(*tls.Conn); ok {
		ctx, cancel := context.WithTimeout(s.Context, handshakeTimeout)
		defer cancel()
		if t.HandshakeContext(ctx) != nil {
			return false // the TLS alert tells the client why
		}
	}
	return c.session.Serve()
}

func (s *Server) logFault(why any) {
	s.o.Logger.Error("disconnected a client after an internal error", "protocol", s.o.Protocol,
		"fault", why, "stack", string(debug.Stack()))
}

// Shutdown stops accepting commands, and waits for running ones until ctx is done.
func (s *Server) Shutdown(ctx context.Context) error {
	s.isClosing.Store(true)
	err := s.listener.Close()
	s.mu.Lock()
	for c := range s.conns {
		c.endReading() // wakes a session that is waiting for a command
	}
	for _, l := range s.loops {
		l.end()
	}
	s.mu.Unlock()
	over := make(chan struct{})
	go func() {
		s.running.Wait()
		close(over)
	}()
	select {
	case <-over:
		return err
	case <-ctx.Done():
		return errors.Join(err, ctx.Err())
	}
}

// Close aborts running commands and closes all connections. It returns when all goroutines have
// exited.
func (s *Server) Close() {
	s.isClosing.Store(true)
	s.end()
	if s.listener != nil {
		_ = s.listener.Close() // already closed if Shutdown was called
	}
	s.mu.Lock()
	for c := range s.conns {
		_ = c.outbox.Close() // closing TLS would write, and might wait for the client
	}
	for _, l := range s.loops {
		l.end()
	}
	s.mu.Unlock()
	s.running.Wait()
}
