package netquic

import (
	"errors"
	"sync/atomic"
	"time"

	"github.com/quic-go/quic-go"
)

// Metrics are the statistics of a Server. Counters start at Listen.
type Metrics struct {
	Connections int64 // currently open, including handshakes
	Handshakes  int64 // currently in progress
	InFlight    int64 // requests queued for or in Handler.Call, Settle or Start

	Accepted         uint64 // connections whose handshake completed
	Refused          uint64 // rejected because of MaxConnections
	HandshakesFailed uint64 // for any reason, including WrongProtocol
	WrongProtocol    uint64 // clients that offered another ALPN or none

	// CertsRefused counts rejected certificates of clients and peers by fault. It includes the
	// certificates of peers that this side dialed.
	CertsRefused map[string]uint64

	// CertExpires is the expiry time of a cluster member's certificate, or zero if the certificate
	// does not expire.
	CertExpires time.Time `json:",omitzero"`

	Calls      uint64 // requests served by the Handler
	Inline     uint64 // of these, by TryCall or TryDefer
	Overloaded uint64 // requests rejected by a limit, except those that Options.Memory counts
	Drained    uint64 // requests rejected during Shutdown
	Expired    uint64 // requests that arrived late, or whose deadline passed before they started

	BytesIn, BytesOut uint64 // frame bytes

	// Closed counts closed connections by cause: the Reason if this side closed the connection, and
	// otherwise "by client", "idle" or "transport error".
	Closed map[string]uint64
}

// Causes of a closed connection other than a Reason that this side sent.
const (
	closedByClient = reasonCount + iota
	closedIdle
	closedTransport
	closedCount
)

var closedNames = [closedCount - reasonCount]string{"by client", "idle", "transport error"}

type counters struct {
	connections, handshakes, inFlight                  atomic.Int64
	accepted, refused, handshakesFailed, wrongProtocol atomic.Uint64
	calls, inline, overloaded, drained, expired        atomic.Uint64
	bytesIn, bytesOut                                  atomic.Uint64
	certs                                              [certFaultCount]atomic.Uint64
	closed                                             closeCounts
}

// closeCounts counts ended connections by their cause.
type closeCounts [closedCount]atomic.Uint64

func (c *closeCounts) count(err error) {
	kind := uint64(closedTransport)
	var app *quic.ApplicationError
	var idle *quic.IdleTimeoutError
	switch {
	case errors.As(err, &app) && app.Remote:
		kind = closedByClient
	case errors.As(err, &app) && app.ErrorCode < reasonCount:
		kind = uint64(app.ErrorCode)
	case errors.As(err, &idle):
		kind = closedIdle
	}
	c[kind].Add(1)
}

func (c *closeCounts) byName() map[string]uint64 {
	m := make(map[string]uint64, closedCount)
	for i := range c {
		name := Reason(i).String()
		if i >= reasonCount {
			name = closedNames[i-reasonCount]
		}
		m[name] = c[i].Load()
	}
	return m
}

// Metrics returns the current statistics.
func (s *Server) Metrics() Metrics {
	c := &s.counters
	m := Metrics{
		Connections:      c.connections.Load(),
		Handshakes:       c.handshakes.Load(),
		InFlight:         c.inFlight.Load(),
		Accepted:         c.accepted.Load(),
		Refused:          c.refused.Load(),
		HandshakesFailed: c.handshakesFailed.Load(),
		WrongProtocol:    c.wrongProtocol.Load(),
		Calls:            c.calls.Load(),
		Inline:           c.inline.Load(),
		Overloaded:       c.overloaded.Load(),
		Drained:          c.drained.Load(),
		Expired:          c.expired.Load(),
		BytesIn:          c.bytesIn.Load(),
		BytesOut:         c.bytesOut.Load(),
		CertsRefused:     make(map[string]uint64, certFaultCount),
		Closed:           c.closed.byName(),
	}

	for i := range c.certs {
		m.CertsRefused[CertFault(i).String()] = c.certs[i].Load()
	}
	if s.o.Cluster != nil {
		m.CertExpires = s.o.Cluster.expiry()
	}
	return m
}

// ClientMetrics are the statistics of a Client. Counters start at NewClient.
type ClientMetrics struct {
	Dials        uint64 // connections attempted
	DialFailures uint64
	Retries      uint64 // requests resent because the first attempt had no effect
	Late         uint64 // responses to requests that had already returned
}

type clientCounters struct {
	dials, dialFailures, retries, late atomic.Uint64
}

// Metrics returns the current statistics.
func (c *Client) Metrics() ClientMetrics {
	return ClientMetrics{
		Dials:        c.counters.dials.Load(),
		DialFailures: c.counters.dialFailures.Load(),
		Retries:      c.counters.retries.Load(),
		Late:         c.counters.late.Load(),
	}
}
