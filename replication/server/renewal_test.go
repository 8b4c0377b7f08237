package server

import (
	"crypto/tls"
	"errors"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/quic-go/quic-go"

	"kvd/netquic"
)

// A connection of Server.Client that predates a renewal must present the new certificate when it
// reconnects, because the previous one will expire.
func TestClientFollowsRenewal(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	s := open(t, Config{ID: "n1", Dir: t.TempDir(), TLSDir: dir, Listen: anyPort})
	peer, err := netquic.LoadCluster(dir, "n2")
	check(t, err)
	presented := make(chan tls.ConnectionState, 1)
	config := peer.HTTPS(true)
	config.NextProtos = []string{netquic.Protocol}
	config.VerifyConnection = func(cs tls.ConnectionState) error {
		select {
		case presented <- cs:
		default:
		}
		return nil
	}
	listener, err := quic.ListenAddr(anyPort, config, nil)
	check(t, err)
	defer listener.Close()
	conn, err := s.dial(listener.Addr().String())
	check(t, err)
	defer conn.Close()

	id := s.current.Load().Identity
	old, err := id.HTTPS(false).GetCertificate(nil)
	check(t, errors.Join(err, os.Remove(filepath.Join(dir, "n1.pem")), netquic.IssueNode(dir, "n1")))
	if changed, err := id.Renew(); !changed {
		t.Fatalf("the certificate was not renewed: %v", err)
	}
	go conn.Call(t.Context(), []byte{0}, nil) // the listener never responds
	if (<-presented).PeerCertificates[0].Equal(old.Leaf) {
		t.Error("the client presented the previous certificate")
	}
}

// An unusable certificate is logged once, however long it stays, and the next usable one is loaded.
func TestRenewalLogsErrorOnce(t *testing.T) {
	dir := t.TempDir()
	_, err := netquic.CreateAuthority(dir)
	id, err2 := netquic.LoadCluster(dir, "n1")
	file := filepath.Join(dir, "n1.pem")
	if err := errors.Join(err, err2, os.WriteFile(file, []byte("half a cert"), 0o600)); err != nil {
		t.Fatal(err)
	}
	var log strings.Builder
	keyChanges := 0
	r := renewal{id: id, log: slog.New(slog.NewTextHandler(&log, nil)), onNewKey: func(netquic.Pin) {
		keyChanges++
	}}
	for range 3 {
		r.poll()
	}
	if strings.Count(log.String(), "cannot be used") != 1 {
		t.Errorf("the error was not logged exactly once:\n%s", &log)
	}
	if err := errors.Join(os.Remove(file), netquic.IssueNode(dir, "n1")); err != nil {
		t.Fatal(err)
	}
	for range 3 {
		r.poll()
	}
	if strings.Count(log.String(), "loaded a new certificate") != 1 {
		t.Errorf("the renewal was not logged exactly once:\n%s", &log)
	}
	if keyChanges != 0 {
		t.Error("a key change was reported, although the key is the same")
	}
	err = errors.Join(os.Remove(file), os.Remove(filepath.Join(dir, "n1.key")), netquic.IssueNode(dir, "n1"))
	if err != nil {
		t.Fatal(err)
	}
	for range 3 {
		r.poll()
	}
	if keyChanges != 1 {
		t.Errorf("%d key changes were reported, want 1", keyChanges)
	}
}
