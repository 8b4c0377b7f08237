package netquic

import (
	"crypto/tls"
	"errors"
	"slices"
)

// tlsConfig returns a TLS configuration that authenticates the remote side according to its ALPN
// protocol. A client needs a certificate only with RequireClientCert. A peer needs the certificate
// of a node in the peer list. These checks complete in the handshake, before any frame is read.
func (s *Server) tlsConfig() *tls.Config {
	clients := s.o.Identity.baseConfig(Protocol)
	if s.o.RequireClientCert {
		// VerifyConnection rejects and counts a missing one.
		clients.ClientAuth = tls.RequestClientCert
		clients.VerifyConnection = s.counted(func(cs tls.ConnectionState) error {
			_, _, err := s.o.Cluster.authority.verify(cs)
			return err
		})
	}
	peers := s.o.Identity.baseConfig(PeerProtocol)
	peers.ClientAuth = tls.RequestClientCert
	peers.VerifyConnection = s.counted(func(cs tls.ConnectionState) error {
		p := s.peers.Load()
		err := s.o.Cluster.authority.verifyNodeOf(cs, p.list.Load().names, CertUnknownName)
		if err != nil {
			p.refuseCaller(cs, err)
		}
		if p.watchesNonMember(err) {
			s.counters.certs[CertUnknownName].Add(1)
			return nil // Peers.accept closes the connection
		}
		return err
	})
	conf := clients.Clone()
	conf.GetConfigForClient = func(hello *tls.ClientHelloInfo) (*tls.Config, error) {
		switch {
		case slices.Contains(hello.SupportedProtos, PeerProtocol) && s.peers.Load() != nil:
			return peers, nil
		case !slices.Contains(hello.SupportedProtos, Protocol):
			s.counters.wrongProtocol.Add(1)
		case s.counters.connections.Load() > int64(s.o.MaxConnections):
			s.counters.refused.Add(1)
			return nil, errors.New("too many connections") // the remainder is reserved for peers
		}
		return clients, nil // crypto/tls fails the handshake if the protocol is wrong
	}
	return conf
}

// maxConnections returns the connection limit, including handshakes. It adds a reserve for peers,
// so connected clients cannot lock peers out. Incomplete handshakes can do so until they time out,
// because their origin is not known before they complete.
func (s *Server) maxConnections() int64 {
	n := s.o.MaxConnections
	if p := s.peers.Load(); p != nil {
		n += connectionsPerPeer * len(p.list.Load().names)
	}
	return int64(n)
}

// counted wraps verify so that it counts rejected certificates by fault.
func (s *Server) counted(verify func(tls.ConnectionState) error) func(tls.ConnectionState) error {
	return func(cs tls.ConnectionState) error {
		err := verify(cs)
		if fault, ok := errors.AsType[*CertError](err); ok {
			s.counters.certs[fault.Fault].Add(1)
		}
		return err
	}
}
