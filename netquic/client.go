package netquic

import (
	"context"
	"errors"
	"fmt"
	"net"
	"sync"
	"sync/atomic"
	"time"

	"github.com/quic-go/quic-go"
)

// Client sends requests to one server. It opens its connections on the first request and reopens
// them when they break. Each connection has a link (dial.go), which dials it, and a session
// (session.go) while it is established. A Client is safe for concurrent use.
type Client struct {
	// Immutable after NewClient.
	addr      string
	o         Options
	transport *quic.Transport
	verifier  *verifier
	links     []*link         // one for each connection
	ctx       context.Context // canceled by Close
	cancel    context.CancelFunc

	// Safe for concurrent use.
	counters     clientCounters
	next         atomic.Uint32  // round-robin counter for links
	wg           sync.WaitGroup // goroutines of dials and streams
	closing      sync.Once
	changesPorts atomic.Bool                 // each dial uses a new port; see dial
	check        atomic.Pointer[serverCheck] // set by CheckServer, or nil

	credentials atomic.Pointer[clientCredentials] // of the last connection attempt
}

// NewClient returns a client for the server at addr (host:port). It does not connect yet.
func NewClient(addr string, o Options) (*Client, error) {
	if o.Pin == (Pin{}) && o.KnownServers == "" && o.Authority == nil {
		if o.ClientCert == nil {
			return nil, ErrNoPin
		}
		o.Authority = o.ClientCert.authority
	}

	if _, _, err := net.SplitHostPort(addr); err != nil {
		return nil, fmt.Errorf("invalid server address: %w", err)
	}
	if err := CheckToken(o.Token); err != nil {
		return nil, fmt.Errorf("invalid token: %w", err)
	}

	o = o.withDefaults(15 * time.Second) // the default IdleTimeout of a client
	transport, err := o.clientTransport()
	if err != nil {
		return nil, err
	}

	c := &Client{
		addr:      addr,
		o:         o,
		transport: transport,
		verifier: &verifier{addr: addr, pin: o.Pin, authority: o.Authority,
			file: o.KnownServers},
	}

	c.credentials.Store(&clientCredentials{authority: o.Authority, cert: o.ClientCert,
		token: o.Token})
	c.ctx, c.cancel = context.WithCancel(context.Background())
	for range o.Connections {
		c.links = append(c.links, &link{client: c, changed: make(chan struct{})})
	}
	if o.Reload.Token != "" {
		c.wg.Go(c.watchToken)
	}
	return c, nil
}

// clientTransport opens a UDP socket on a free port, or uses o.socket if that is set.
func (o *Options) clientTransport() (*quic.Transport, error) {
	socket, err := o.listenSocket(":0")
	if err != nil {
		return nil, fmt.Errorf("open UDP socket: %w", err)
	}
	return &quic.Transport{Conn: socket, ConnectionIDLength: connectionIDBytes}, nil
}

func closeTransport(t *quic.Transport) error { return errors.Join(t.Close(), t.Conn.Close()) }

// Call sends a request and appends the response to dst. It returns by the deadline of ctx, or
// within Options.CallTimeout if ctx has none, whatever the server does. If there is no connection,
// Call waits for one. A request that is known to have had no effect is retried until the deadline.
//
// Call returns a *RemoteError if the Handler failed, a *SizeError if the request is too large, and
// a *CallError otherwise. errors.Is(err, ErrInDoubt) reports whether the request may have been
// executed. On error, dst is returned unchanged.
func (c *Client) Call(ctx context.Context, req, dst []byte) ([]byte, error) {
	deadline, has := ctx.Deadline()
	if !has {
		deadline = time.Now().Add(c.o.CallTimeout)
	}
	return c.call(ctx, deadline, !has, req, dst, untilDeadline)
}

// CallBy is like Call with an explicit deadline, after which it fails with ErrTimeout. It avoids
// the cost of creating a context for each request.
func (c *Client) CallBy(ctx context.Context, deadline time.Time, req, dst []byte) ([]byte, error) {
	return c.callBy(ctx, deadline, req, dst, untilDeadline)
}

// callBy makes a call that ends at the deadline, or at that of ctx if that is earlier.
func (c *Client) callBy(ctx context.Context, deadline time.Time, req, dst []byte,
	persist persistence) ([]byte, error) {
	if own, has := ctx.Deadline(); has && !deadline.Before(own) {
		return c.call(ctx, own, false, req, dst, persist)
	}
	if !time.Now().Before(deadline) {
		return dst, &CallError{Addr: c.addr, Err: ErrTimeout}
	}
	return c.call(ctx, deadline, true, req, dst, persist)
}

// call sends a request, and retries it until the deadline while it is known to have had no effect.
// needsTimer means that ctx does not enforce the deadline. The call waits for a new connection only
// if persist is untilDeadline; see persistence.
func (c *Client) call(ctx context.Context, deadline time.Time, needsTimer bool, req, dst []byte,
	persist persistence) ([]byte, error) {
	if n := requestBytes + len(req); n > c.o.MaxFrameBytes {
		return dst, &SizeError{Bytes: n, MaxBytes: c.o.MaxFrameBytes}
	}
	if err := ctx.Err(); err != nil {
		return dst, &CallError{Addr: c.addr, Err: err}
	}

	l := c.links[0]
	if len(c.links) > 1 {
		l = c.links[c.next.Add(1)%uint32(len(c.links))]
	}

	for {
		if persist != untilDeadline && !c.Connected() {
			return dst, &CallError{Addr: c.addr, Err: errNotConnected}
		}

		s, err := l.acquire(ctx, deadline)
		if err != nil {
			return dst, &CallError{Addr: c.addr, Err: err}
		}

		// A new connection must first pass the check of CheckServer, if there is one.
		retry, err := s.verify(ctx, deadline, needsTimer, persist)
		if retry {
			continue
		}
		if err != nil {
			return dst, &CallError{Addr: c.addr, Err: err}
		}

		resp, retry, err := s.nextStream().call(ctx, deadline, needsTimer, req, dst, persist)
		if !retry {
			return resp, err
		}
		c.counters.retries.Add(1)
	}
}

// Connected reports whether the client's first connection is established, so that Connect would
// return nil at once.
func (c *Client) Connected() bool {
	s := c.links[0].current.Load()
	return s != nil && !s.retired.Load()
}

// Final reports whether err is permanent, so that retrying is pointless: one side failed to
// authenticate the other, or the client is closed.
func (c *Client) Final(err error) bool { return isFinal(err) }

// Connect makes a single connection attempt, unless the client is connected, and returns its error.
// Use it before the first Call to report an unreachable server at once; Call would retry until its
// deadline.
func (c *Client) Connect(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, c.o.CallTimeout)
	defer cancel()
	return c.links[0].connect(ctx)
}

// Close closes all connections. Requests in flight fail with ErrClosed.
func (c *Client) Close() error {
	var err error
	c.closing.Do(func() {
		c.cancel()
		for _, l := range c.links {
			l.close()
		}
		c.wg.Wait()
		err = closeTransport(c.transport)
	})
	return err
}
