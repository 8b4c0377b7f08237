package netquic

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/quic-go/quic-go"
)

const (
	minBackoff = 10 * time.Millisecond
	maxBackoff = time.Second
)

// link maintains one of a client's connections. It holds the current session, which is the
// established connection, and dials a new one when that is retired, that is, accepts no more calls.
// A single goroutine, dialLoop, dials for all callers. They wait until it closes link.changed, and
// then read the result of the attempt from the link.
type link struct {
	client  *Client
	current atomic.Pointer[session]

	mu       sync.Mutex
	since    time.Time  // when the current session was established
	replaced []*session // earlier sessions that may still be draining calls
	dialing  bool
	waiters  int           // callers that need a session
	changed  chan struct{} // closed and replaced after each dial attempt
	attempts int           // number of completed dial attempts
	err      error         // result of the last completed attempt
	ended    time.Time     // when that attempt ended
	final    bool          // err is permanent; see isFinal
	backoff  time.Duration // delay before the next attempt; owned by dialLoop while dialing
}

// acquire returns a session that accepts calls, waiting for one until the deadline. It fails at
// once after a recent failed login; see refusalLocked in login.go.
func (l *link) acquire(ctx context.Context, deadline time.Time) (*session, error) {
	if s := l.current.Load(); s != nil && !s.retired.Load() {
		return s, nil
	}

	timer := time.NewTimer(time.Until(deadline))
	defer timer.Stop()

	l.mu.Lock()
	l.waiters++
	attemptsBefore := l.attempts
	defer func() {
		l.mu.Lock()
		l.waiters--
		l.mu.Unlock()
	}()

	for {
		if s := l.current.Load(); s != nil && !s.retired.Load() {
			l.mu.Unlock()
			return s, nil
		}
		if err := l.refusalLocked(); err != nil {
			l.mu.Unlock()
			return nil, err
		}

		l.dialLocked()
		changed := l.changed
		l.mu.Unlock()

		var waitErr error
		select {
		case <-changed:
		case <-l.client.ctx.Done():
			return nil, ErrClosed
		case <-ctx.Done():
			waitErr = ctx.Err()
		case <-timer.C:
			waitErr = ErrTimeout
		}

		l.mu.Lock()
		err := l.err
		final := l.final
		if l.attempts == attemptsBefore { // ignore the result of an attempt that predates this call
			err = nil
			final = false
		}
		if waitErr != nil || final {
			l.mu.Unlock()
			return nil, waitError(waitErr, err)
		}
	}
}

// waitError combines the reason that a wait ended with the last dial error. Either may be nil.
func waitError(waitErr, dialErr error) error {
	switch {
	case waitErr == nil:
		return dialErr
	case dialErr == nil:
		return fmt.Errorf("%w while connecting", waitErr)
	}
	return fmt.Errorf("%w while connecting: %w", waitErr, dialErr)
}

// connect waits for one dial attempt and returns its error. It returns nil if already connected.
func (l *link) connect(ctx context.Context) error {
	l.mu.Lock()
	if s := l.current.Load(); s != nil && !s.retired.Load() {
		l.mu.Unlock()
		return nil
	}
	if err := l.refusalLocked(); err != nil {
		l.mu.Unlock()
		return err
	}

	l.dialLocked()
	changed := l.changed
	l.mu.Unlock()

	select {
	case <-changed:
	case <-l.client.ctx.Done():
		return ErrClosed
	case <-ctx.Done():
		return ctx.Err()
	}

	l.mu.Lock()
	defer l.mu.Unlock()
	return l.err
}

// dialLocked starts dialLoop unless it is running. It keeps the result of the last attempt, because
// a waiter may not have read it yet.
func (l *link) dialLocked() {
	if l.dialing || l.client.ctx.Err() != nil {
		return
	}
	l.dialing = true
	if time.Since(l.since) > maxBackoff { // the last session was not short-lived
		l.backoff = 0
	}
	l.client.wg.Add(1)
	go l.dialLoop()
}

// dialLoop dials until it has a session, the error is permanent, or there are no waiters. A
// short-lived session does not reset the backoff, because a server may accept connections and then
// execute nothing.
func (l *link) dialLoop() {
	defer l.client.wg.Done()
	for {
		if l.backoff > 0 {
			pause := time.NewTimer(l.backoff/2 + rand.N(l.backoff))
			select {
			case <-pause.C:
			case <-l.client.ctx.Done():
				pause.Stop()
			}
		}

		l.backoff = min(max(2*l.backoff, minBackoff), maxBackoff)
		s, err := l.client.dial()
		l.mu.Lock()
		if err == nil && l.client.ctx.Err() != nil {
			s.close(ReasonDone, ReasonDone.String(), ErrClosed)
			err = ErrClosed
		}
		if err == nil {
			l.replaceLocked(s)
		}

		l.attempts++
		l.err = err
		l.final = isFinal(err)
		l.ended = time.Now()
		close(l.changed)
		l.changed = make(chan struct{})
		if err == nil || l.final || l.waiters == 0 {
			l.dialing = false
			l.mu.Unlock()
			return
		}
		l.mu.Unlock()
	}
}

// replaceLocked makes s the current session. The previous one may still have calls in flight, so it
// is kept in l.replaced until it has closed.
func (l *link) replaceLocked(s *session) {
	l.since = time.Now()
	l.replaced = slices.DeleteFunc(l.replaced, (*session).isClosed)
	if old := l.current.Swap(s); old != nil && !old.isClosed() {
		l.replaced = append(l.replaced, old)
	}
}

// isFinal reports whether err is permanent, so that another dial attempt would also fail.
func isFinal(err error) bool {
	var mismatch *PinMismatchError
	var unknown *UnknownServerError
	var cert *CertError
	var frame *frameError
	var login *LoginError
	return errors.As(err, &mismatch) || errors.As(err, &unknown) || errors.As(err, &cert) ||
		errors.As(err, &frame) || errors.As(err, &login) || errors.Is(err, ErrCertRefused) ||
		errors.Is(err, ErrWrongProtocol) || errors.Is(err, ErrClosed)
}

func (l *link) close() {
	l.mu.Lock()
	sessions := slices.Clone(l.replaced)
	if s := l.current.Load(); s != nil {
		sessions = append(sessions, s)
	}
	l.mu.Unlock()
	for _, s := range sessions {
		s.close(ReasonDone, ReasonDone.String(), ErrClosed)
	}
}

// dial makes one connection attempt and counts it.
//
// Once a handshake has timed out, each attempt uses a new port. A NAT may still map the old one to
// a container that is gone, and every packet from that port would keep the entry alive.
func (c *Client) dial() (s *session, err error) {
	c.counters.dials.Add(1)
	if c.changesPorts.Load() && c.o.socket == nil {
		s, err = c.dialFromNewPort()
	} else {
		s, err = c.tryDial(c.transport)
	}
	if _, hasTimedOut := errors.AsType[*quic.IdleTimeoutError](err); hasTimedOut {
		c.changesPorts.Store(true)
	}
	if err != nil {
		c.counters.dialFailures.Add(1)
	}
	return s, err
}

// dialFromNewPort dials from a socket that closes with the connection.
func (c *Client) dialFromNewPort() (*session, error) {
	transport, err := c.o.clientTransport()
	if err != nil {
		return nil, err
	}
	s, err := c.tryDial(transport)
	c.wg.Go(func() {
		if err == nil {
			<-s.conn.Context().Done()
		}
		closeTransport(transport)
	})
	return s, err
}

// tryDial reloads the credentials, completes the QUIC handshake, and logs in; see session.greet.
func (c *Client) tryDial(transport *quic.Transport) (*session, error) {
	conf := c.o.quicConfig()
	conf.KeepAlivePeriod = c.o.IdleTimeout / 3
	credentials := c.credentials.Load().reloaded(c.o.Reload)
	c.credentials.Store(credentials)

	h := handshaker{transport: transport, tls: c.tlsConfig(credentials), conf: conf,
		probes: c.o.socket == nil}
	qc, err := h.dial(c.ctx, c.addr)
	if err != nil {
		return nil, c.dialError(err)
	}
	// Record the pin of a server that is trusted on first use.
	if err := c.verifier.remember(qc.ConnectionState().TLS); err != nil {
		qc.CloseWithError(quic.ApplicationErrorCode(ReasonDone), "")
		return nil, err
	}

	s, err := newSession(c, qc, credentials.token)
	if err != nil {
		qc.CloseWithError(quic.ApplicationErrorCode(ReasonDone), "")
		return nil, fmt.Errorf("open stream: %w", err)
	}

	if err := s.greet(c.ctx); err != nil {
		if !s.retired.Load() { // a retired session is already closed, with the server's reason
			s.close(ReasonDone, "", err)
		}
		return nil, c.dialError(err)
	}
	return s, nil
}

// TLS alerts as QUIC error codes (RFC 9001, 4.8).
const (
	alertBadCertificate quic.TransportErrorCode = 0x100 + 42 // sent when VerifyConnection fails
	alertNoProtocol     quic.TransportErrorCode = 0x100 + 120
)

func (c *Client) dialError(err error) error {
	if c.ctx.Err() != nil {
		return ErrClosed
	}
	var te *quic.TransportError
	if errors.As(err, &te) && te.ErrorCode == alertNoProtocol {
		return fmt.Errorf("%w (%s)", ErrWrongProtocol, c.addr)
	}
	return fmt.Errorf("connect to %s: %w", c.addr, closeCause(err))
}
