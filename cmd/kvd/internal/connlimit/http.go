package connlimit

import (
	"context"
	"crypto/tls"
	"fmt"
	"io"
	"log"
	"log/slog"
	"net"
	"net/http"
	"strings"
	"sync/atomic"
	"time"

	"kvd/lsm/budget"
)

const (
	// freeHeaderBytes of a request's headers, or of a TLS handshake, need no reservation.
	freeHeaderBytes = 4 << 10
	// The client is not authenticated before its headers are complete. Beyond usualHeaderBytes,
	// they therefore get memory only if the budget has plenty; see budget.Account.TrySpare.
	usualHeaderBytes = 16 << 10
	// headerCost is the memory that parsing takes for each byte, if the header lines are short.
	headerCost = 16
)

// HTTPListener admits the connections of an HTTP port to a pool, and reserves memory for large
// request headers, which the server reads before it calls a handler. Its server must be prepared
// with [ConfigureHTTP].
type HTTPListener struct {
	net.Listener
	Pool    *Pool
	Memory  *budget.Memory
	TLS     *tls.Config // only for refusals; the caller adds TLS to the accepted connections
	IsAdmin bool
}

// Accept returns the next connection that the pool admits.
func (l *HTTPListener) Accept() (net.Conn, error) {
	admit := l.Pool.Admit
	if l.IsAdmin {
		admit = l.Pool.admitAdmin
	}

	for {
		conn, err := l.Listener.Accept()
		if err != nil {
			return nil, err
		}
		evict := func() { _ = conn.Close() }
		slot, ok := admit(evict)
		if ok {
			return &httpConn{Conn: conn, listener: l, slot: slot,
				headers: l.Memory.NewAccount(evict)}, nil
		}
		l.Pool.Refuse(conn, l.TLS, unavailable("the node has too many connections; retry later"))
	}
}

// unavailable returns a whole response with status 503.
func unavailable(why string) string {
	body := fmt.Sprintf("{\"error\":%q}\n", why)
	return fmt.Sprintf("HTTP/1.1 503 Service Unavailable\r\nConnection: close\r\n"+
		"Retry-After: 1\r\nContent-Type: application/json\r\nContent-Length: %d\r\n\r\n%s",
		len(body), body)
}

// httpConn is a connection of an HTTPListener.
type httpConn struct {
	net.Conn
	listener *HTTPListener
	slot     *Slot
	headers  *budget.Account

	isActive    atomic.Bool  // the headers of the current request are complete
	headerBytes atomic.Int64 // read for the current request before it became active
}

// Read reserves memory for the bytes of headers as they arrive. If there is none, it refuses the
// request. It lies beneath TLS, so it can send the status 503 only on a port without TLS.
func (c *httpConn) Read(p []byte) (int, error) {
	// While the node waits for the client, the memory budget may evict the connection.
	wait := c.headers.AwaitClient()
	n, err := c.Conn.Read(p)
	wait.Resume()
	if c.isActive.Load() {
		return n, err
	}

	if refusal := c.reserveHeaders(int64(n)); refusal != nil {
		if c.listener.TLS == nil {
			_ = c.SetWriteDeadline(time.Now().Add(refusalTimeout))
			_, _ = io.WriteString(c.Conn, unavailable(refusal.Error()))
		}
		drain(c.Conn)
		return 0, io.EOF // the server closes the connection without a response of its own
	}
	return n, err
}

// reserveHeaders reserves the memory for n more bytes of headers.
func (c *httpConn) reserveHeaders(n int64) error {
	total := c.headerBytes.Add(n)
	// Only the bytes beyond freeHeaderBytes count. Until then, the cost is not positive.
	cost := min(total-freeHeaderBytes, n) * headerCost
	if total <= usualHeaderBytes {
		return c.headers.Reserve(context.Background(), cost)
	}
	if !c.headers.TrySpare(cost) {
		c.listener.Memory.CountRefusal()
		return budget.ErrExhausted
	}
	return nil
}

// NetConn returns the underlying connection.
func (c *httpConn) NetConn() net.Conn { return c.Conn }

// CloseWrite lets the server end a response to a client that is still sending.
func (c *httpConn) CloseWrite() error {
	if half, ok := c.Conn.(interface{ CloseWrite() error }); ok {
		return half.CloseWrite()
	}
	return nil
}

func (c *httpConn) Close() error {
	defer c.headers.Close()
	defer c.slot.Release()
	return c.Conn.Close()
}

// unwrap returns the httpConn beneath TLS and other layers, or nil if there is none.
func unwrap(conn net.Conn) *httpConn {
	for {
		switch c := conn.(type) {
		case *httpConn:
			return c
		case interface{ NetConn() net.Conn }:
			conn = c.NetConn()
		default:
			return nil
		}
	}
}

type connKey struct{}

// ConfigureHTTP prepares s for the connections of an HTTPListener. It sets the error log, and keeps
// s.ConnContext.
func ConfigureHTTP(s *http.Server, logger *slog.Logger) {
	s.ErrorLog = log.New(&errorLog{logger: logger}, "", 0)
	next := s.ConnContext
	s.ConnContext = func(ctx context.Context, conn net.Conn) context.Context {
		if next != nil {
			ctx = next(ctx, conn)
		}
		return context.WithValue(ctx, connKey{}, unwrap(conn))
	}

	s.ConnState = func(conn net.Conn, state http.ConnState) {
		c := unwrap(conn)
		if c == nil {
			return
		}
		if state == http.StateIdle {
			// Release ignores the negative amount that results from small headers.
			c.headers.Release((c.headerBytes.Swap(0) - freeHeaderBytes) * headerCost)
		}
		c.isActive.Store(state == http.StateActive)
	}
}

// SlotOf returns the slot of a request's connection, and a function that closes the connection.
// Both are nil if the request did not arrive through an HTTPListener.
func SlotOf(r *http.Request) (s *Slot, evict func()) {
	c, _ := r.Context().Value(connKey{}).(*httpConn)
	if c == nil || c.slot == nil {
		return nil, nil
	}
	return c.slot, c.slot.evict
}

// errorLog is the error log of an HTTP server. Clients can cause its messages at will, so it
// logs at most one warning in logInterval.
type errorLog struct {
	logger     *slog.Logger
	last       time.Time // log.Logger serializes the calls of Write
	suppressed int
}

const logInterval = 10 * time.Second

func (l *errorLog) Write(p []byte) (int, error) {
	message := strings.TrimSpace(string(p))
	switch {
	case strings.Contains(message, "TLS handshake error") && strings.HasSuffix(message, "EOF"):
		l.logger.Debug(message) // a health check of a load balancer
	case time.Since(l.last) < logInterval:
		l.suppressed++
	default:
		l.logger.Warn(message, "suppressed_since_last", l.suppressed)
		l.last = time.Now()
		l.suppressed = 0
	}
	return len(p), nil
}
