package netquic

import (
	"crypto/tls"
	"errors"
	"net"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/quic-go/quic-go"
)

// TestCertificateIsRenewedAmidConnections renews a node's certificate with a new key. Existing
// connections must continue. New QUIC and HTTPS connections must see the new certificate as soon as
// both files are in place.
func TestCertificateIsRenewedAmidConnections(t *testing.T) {
	dir, later := authority(t), time.Now().Add(2*certificateLifetime)
	id := clusterIdentity(t, dir, "n1")
	s := serve(t, echo{true}, Options{Cluster: id})
	c := dial(t, s, Options{Pin: id.Pin()})
	call := func() {
		t.Helper()
		if _, err := c.Call(t.Context(), []byte("x"), nil); err != nil {
			t.Error(err)
		}
	}
	call()
	old, oldPin := shownBy(t, s, id), id.Pin()

	made := t.TempDir() // where certificates are made
	for _, name := range []string{AuthorityCertFile, authorityKeyFile} {
		copyFile(t, filepath.Join(dir, name), filepath.Join(made, name))
	}
	if err := issue(made, "n1", RoleNode, later); err != nil {
		t.Fatal(err)
	}
	if changed, err := id.Renew(); changed || err != nil {
		t.Errorf("nothing to renew: %v, %v", changed, err)
	}
	copyFile(t, filepath.Join(made, "n1.key"), filepath.Join(dir, "n1.key"))
	_, err := id.Renew()
	if _, ok := errors.AsType[*IdentityError](err); !ok || !slices.Equal(shownBy(t, s, id), old) {
		t.Errorf("with half of the pair it went on with another certificate: %v", err)
	}
	copyFile(t, filepath.Join(made, "n1.pem"), filepath.Join(dir, "n1.pem"))
	if changed, err := id.Renew(); !changed || err != nil {
		t.Errorf("not renewed: %v, %v", changed, err)
	}
	for _, end := range shownBy(t, s, id) {
		if end != later.Unix() {
			t.Errorf("it shows a certificate that ends %v", time.Unix(end, 0))
		}
	}
	call()
	if n := c.Metrics().Dials; n != 1 {
		t.Errorf("the client had to connect %d times", n)
	}
	if m := s.Metrics(); m.CertExpires.Unix() != later.Unix() {
		t.Errorf("%+v", m)
	}
	if id.Pin() == oldPin {
		t.Error("the pin is that of the old key")
	}

	copyFile(t, filepath.Join(authority(t), AuthorityCertFile), filepath.Join(dir, AuthorityCertFile))
	if changed, err := id.Renew(); changed || err == nil {
		t.Errorf("it took the certificate of another authority: %v, %v", changed, err)
	}
}

// TestRenewedNodeIsReadmitted checks that a node with an expired certificate is rejected until it
// loads a new one, and needs no restart.
func TestRenewedNodeIsReadmitted(t *testing.T) {
	dir := authority(t)
	late := member(t, dir, "n1", RoleNode, time.Now().Add(-time.Hour))
	if err := os.Remove(filepath.Join(dir, "n1.pem")); err != nil {
		t.Fatal(err)
	}
	id := clusterIdentity(t, dir, "n1")
	id.cert.Store(&late)
	other := startNode(t, "127.0.0.1:0", Options{Cluster: clusterIdentity(t, dir, "n0")},
		PeerOptions{Peers: map[string]string{"n1": "127.0.0.1:1"}}, &inbox{})
	n := startNode(t, "127.0.0.1:0", Options{Cluster: id},
		PeerOptions{Peers: map[string]string{"n0": other.s.Addr().String()}}, &inbox{})
	eventually(t, func() any { return other.s.Metrics() }, func() bool {
		return other.s.Metrics().CertsRefused["expired"] > 0
	})
	if m := n.peers.Metrics(); m.Connected > 0 {
		t.Errorf("let in: %+v", m)
	}
	if changed, err := id.Renew(); !changed || err != nil {
		t.Fatalf("%v, %v", changed, err)
	}
	waitPeers(t, n, func(m PeerMetrics) bool { return m.Connected == 1 })
}

// shownBy returns the expiry times of the certificates that a node presents over QUIC and HTTPS.
func shownBy(t *testing.T, s *Server, id *ClusterIdentity) (ends []int64) {
	t.Helper()
	note := func(cs tls.ConnectionState) error {
		ends = append(ends, cs.PeerCertificates[0].NotAfter.Unix())
		return nil
	}
	conf := &tls.Config{InsecureSkipVerify: true, VerifyConnection: note, NextProtos: []string{Protocol}}
	qc, err := quic.DialAddr(t.Context(), s.Addr().String(), conf, nil)
	if err != nil {
		t.Fatal(err)
	}
	defer qc.CloseWithError(0, "")
	here, there := net.Pipe()
	defer here.Close()
	defer there.Close()
	go func() { _ = tls.Server(there, id.HTTPS(false)).HandshakeContext(t.Context()) }()
	conf.NextProtos = nil
	if err := tls.Client(here, conf).HandshakeContext(t.Context()); err != nil {
		t.Fatal(err)
	}
	return ends
}

func copyFile(t *testing.T, from, to string) {
	t.Helper()
	b, err := os.ReadFile(from)
	if err == nil {
		err = os.WriteFile(to, b, 0o600)
	}
	if err != nil {
		t.Fatal(err)
	}
}
