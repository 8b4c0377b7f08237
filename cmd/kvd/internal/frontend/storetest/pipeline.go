package storetest

import (
	"crypto/tls"
	"io"
	"net"
	"strings"
	"testing"
	"time"

	"kvd/netquic"
)

// TLS returns the configuration of a cluster node that does not ask for client certificates.
func TLS(t testing.TB) *tls.Config {
	t.Helper()
	dir := t.TempDir()
	if _, err := netquic.CreateAuthority(dir); err != nil {
		t.Fatal(err)
	}
	node, err := netquic.LoadCluster(dir, "n1")
	if err != nil {
		t.Fatal(err)
	}
	return node.HTTPS(false)
}

// Pipeline sends a request n times and then tail, all before it reads, and expects n replies.
// Requests and replies must both exceed the server's socket buffers to provoke a deadlock.
func Pipeline(t testing.TB, addr string, isTLS bool, n int, request, reply, tail string) *Terminal {
	t.Helper()
	c := Dial(t, addr)
	_ = c.Conn.(*net.TCPConn).SetWriteBuffer(256 << 10)
	_ = c.Conn.(*net.TCPConn).SetReadBuffer(256 << 10)
	if isTLS {
		c = Talk(t, tls.Client(c.Conn, &tls.Config{InsecureSkipVerify: true}))
	}

	_ = c.SetDeadline(time.Now().Add(50 * time.Second))
	for i := range n {
		if _, err := io.WriteString(c, request); err != nil {
			t.Fatalf("request %d of %d: %v", i, n, err)
		}
	}

	c.Send(tail)
	got := make([]byte, len(reply))
	for i := range n {
		if _, err := io.ReadFull(c.In, got); err != nil || string(got) != reply {
			t.Fatalf("reply %d of %d: %.50q, %v", i, n, strings.TrimSpace(string(got)), err)
		}
	}
	return c
}

// RoundTrips is the loop of a benchmark. Each iteration sends a request depth times and checks the
// replies. The loop does not allocate, so the reported allocations are those of the server.
func RoundTrips(b *testing.B, c *Terminal, depth int, request, reply string) {
	requests := []byte(strings.Repeat(request, depth))
	want := strings.Repeat(reply, depth)
	got := make([]byte, len(want))
	b.ReportAllocs()
	for b.Loop() {
		if _, err := c.Write(requests); err != nil {
			b.Fatal(err)
		}
		if _, err := io.ReadFull(c.In, got); err != nil || string(got) != want {
			b.Fatalf("%q, %v", got, err)
		}
	}
}
