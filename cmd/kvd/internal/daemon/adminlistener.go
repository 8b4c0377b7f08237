package daemon

import (
	"bufio"
	"context"
	"crypto/tls"
	"errors"
	"net"
	"time"
)

// dualListener accepts both TLS and plain connections on one port, so that probes can use plain
// HTTP while users send their tokens encrypted.
type dualListener struct {
	net.Listener
	config   func() *tls.Config // returns nil if the node has no certificate
	accepted chan accepted
	ctx      context.Context // canceled by Close
	cancel   context.CancelFunc
}

type accepted struct {
	conn net.Conn
	err  error
}

const (
	// tlsHandshakeRecord is the first byte of a TLS connection. No HTTP request starts with it.
	tlsHandshakeRecord = 0x16
	// adminHeaderTimeout limits the TLS handshake, and the headers of each request.
	adminHeaderTimeout = 5 * time.Second
)

func newDualListener(inner net.Listener, config func() *tls.Config) *dualListener {
	l := &dualListener{Listener: inner, config: config, accepted: make(chan accepted)}
	l.ctx, l.cancel = context.WithCancel(context.Background())
	go func() {
		for l.ctx.Err() == nil {
			conn, err := inner.Accept()
			if err != nil {
				l.deliver(accepted{err: err}) // the caller of Accept decides when to retry
				continue
			}
			go func() { // a silent client must not delay the others
				ready, err := l.negotiate(conn)
				if err != nil || !l.deliver(accepted{conn: ready}) {
					_ = conn.Close() // no request has been read
				}
			}()
		}
	}()

	return l
}

// deliver hands a result to a caller of Accept. It returns false if the listener is closed first.
func (l *dualListener) deliver(a accepted) bool {
	select {
	case l.accepted <- a:
		return true
	case <-l.ctx.Done():
		return false
	}
}

// negotiate waits for the first byte, and completes the TLS handshake if that byte starts one.
func (l *dualListener) negotiate(conn net.Conn) (net.Conn, error) {
	ctx, cancel := context.WithTimeout(l.ctx, adminHeaderTimeout)
	defer cancel()
	// The timeout or Close interrupts the reads below by closing conn. The deferred call cancels
	// that once the negotiation has ended.
	defer context.AfterFunc(ctx, func() { _ = conn.Close() })()
	peeked := &peekedConn{conn, bufio.NewReaderSize(conn, 16)}
	first, err := peeked.reader.Peek(1)
	if err != nil || first[0] != tlsHandshakeRecord {
		return peeked, err
	}
	config := l.config()
	if config == nil {
		return nil, errors.New("the node has no certificate")
	}
	encrypted := tls.Server(peeked, config)
	return encrypted, encrypted.Handshake()
}

func (l *dualListener) Accept() (net.Conn, error) {
	select {
	case a := <-l.accepted:
		return a.conn, a.err
	case <-l.ctx.Done():
		return nil, net.ErrClosed
	}
}

func (l *dualListener) Close() error {
	l.cancel()
	return l.Listener.Close()
}

// peekedConn is a connection whose first bytes are in a buffer.
type peekedConn struct {
	net.Conn
	reader *bufio.Reader
}

func (c *peekedConn) Read(b []byte) (int, error) { return c.reader.Read(b) }

// NetConn returns the underlying connection, as tls.Conn does.
func (c *peekedConn) NetConn() net.Conn { return c.Conn }
