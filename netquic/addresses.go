package netquic

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"syscall"
	"time"

	"github.com/quic-go/quic-go"
)

// attemptDelay is how long a handshake runs before the next address is also tried (RFC 8305).
const attemptDelay = 250 * time.Millisecond

// resolve returns all addresses of host:port in the order in which to try them. Unlike
// net.ResolveUDPAddr, it returns when ctx is done, because a name server may never respond.
func resolve(ctx context.Context, addr string) ([]*net.UDPAddr, error) {
	host, service, err := net.SplitHostPort(addr)
	if err != nil {
		return nil, err
	}
	port, err := net.DefaultResolver.LookupPort(ctx, "udp", service)
	if err != nil || host == "" {
		return []*net.UDPAddr{{Port: port}}, err
	}
	ips, err := net.DefaultResolver.LookupIPAddr(ctx, host)
	if err == nil && len(ips) == 0 {
		err = &net.AddrError{Err: "no address", Addr: host}
	}
	return alternateFamilies(ips, port), err
}

// alternateFamilies interleaves IPv4 and IPv6 addresses. IPv4 comes first, because a server that
// listens on a name binds its first IPv4 address.
func alternateFamilies(ips []net.IPAddr, port int) []*net.UDPAddr {
	var v4, v6, all []*net.UDPAddr
	for _, ip := range ips {
		a := &net.UDPAddr{IP: ip.IP, Port: port, Zone: ip.Zone}
		if ip.IP.To4() != nil {
			v4 = append(v4, a)
		} else {
			v6 = append(v6, a)
		}
	}

	for i := range max(len(v4), len(v6)) {
		if i < len(v4) {
			all = append(all, v4[i])
		}
		if i < len(v6) {
			all = append(all, v6[i])
		}
	}
	return all
}

// handshaker opens QUIC connections for clients and peers.
type handshaker struct {
	transport *quic.Transport
	tls       *tls.Config
	conf      *quic.Config
	probes    bool // detect closed ports with probe; false on a simulated network
}

// dial connects to whichever address of host:port first completes a handshake.
func (h handshaker) dial(ctx context.Context, addr string) (*quic.Conn, error) {
	addrs, err := resolve(ctx, addr)
	if err != nil {
		return nil, err
	}
	return h.dialAny(ctx, addrs)
}

// dialAny tries the addresses in order. It starts the next handshake when one fails or attemptDelay
// has passed. All handshakes have ended when it returns. A rejection (see isRefusal) ends the
// search. If no address responds, dialAny returns the error of the first address.
func (h handshaker) dialAny(ctx context.Context, addrs []*net.UDPAddr) (*quic.Conn, error) {
	type result struct {
		index int
		conn  *quic.Conn
		err   error
	}

	ctx, cancel := context.WithCancel(ctx)
	results := make(chan result)
	started := 0
	running := 0
	// Stop the handshakes that are still running, and close any that succeeds nevertheless.
	defer func() {
		cancel()
		for range running {
			if late := <-results; late.err == nil {
				late.conn.CloseWithError(quic.ApplicationErrorCode(ReasonDone), "")
			}
		}
	}()

	var firstErr error
	for started < len(addrs) || running > 0 {
		var next <-chan time.Time
		if i := started; i < len(addrs) {
			go func() {
				conn, err := h.dialOne(ctx, addrs[i])
				results <- result{i, conn, err}
			}()
			started++
			running++
			next = time.After(attemptDelay)
		}

		select {
		case <-next:
		case r := <-results:
			running--
			if r.err == nil || isRefusal(r.err) {
				return r.conn, r.err
			}
			if r.index == 0 {
				firstErr = r.err
			}
		}
	}

	return nil, firstErr
}

// isRefusal reports whether a server responded and one side rejected the other. quic-go also
// reports a packet that cannot be sent, as to an unreachable network, as a transport error.
func isRefusal(err error) bool {
	e, ok := errors.AsType[*quic.TransportError](err)
	return ok && (e.Remote || e.ErrorCode.IsCryptoError())
}

// dialOne runs the handshake with one address. It ends early if probe finds the port closed.
func (h handshaker) dialOne(ctx context.Context, addr *net.UDPAddr) (*quic.Conn, error) {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	if h.probes {
		stop := probe(addr, func() { cancel(ErrRefused) })
		defer stop()
	}
	conn, err := h.transport.Dial(ctx, addr, h.tls, h.conf)
	if _, isSilent := errors.AsType[*quic.IdleTimeoutError](err); isSilent {
		err = fmt.Errorf("the host is down, or a firewall blocks UDP to this port: %w", err)
	}
	return conn, err
}

// probe detects immediately that nothing listens at addr, which QUIC notices only when the
// handshake times out. It uses a connected UDP socket, which receives ICMP "port unreachable"
// errors. The single byte that it sends is not a QUIC packet, so a server drops it. The caller must
// call stop; refused may be called until stop returns.
func probe(addr *net.UDPAddr, refused func()) (stop func()) {
	conn, err := net.DialUDP("udp", nil, addr)
	if err != nil {
		return func() {}
	}

	ended := make(chan struct{})
	go func() {
		defer close(ended)
		if _, err := conn.Write([]byte{0}); err == nil {
			_, err = conn.Read(make([]byte, 1))
			if errors.Is(err, syscall.ECONNREFUSED) {
				refused()
			}
		}
	}()

	return func() {
		conn.Close()
		<-ended
	}
}
