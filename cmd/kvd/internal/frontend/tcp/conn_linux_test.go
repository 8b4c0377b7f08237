package tcp

import (
	"bytes"
	"io"
	"log/slog"
	"math/rand/v2"
	"net"
	"testing"

	"kvd/cmd/kvprove/testform"
	"kvd/lsm/budget"
)

// echo returns its input.
type echo struct{ *Conn }

func (echo) Shrink() {}

func (e echo) Serve() bool {
	limitBuffers(e.Conn.Conn)
	_, _ = io.Copy(e.outbox, input(e))
	return false
}

func limitBuffers(conn net.Conn) {
	_ = conn.(*net.TCPConn).SetReadBuffer(2 * chunkBytes)
	_ = conn.(*net.TCPConn).SetWriteBuffer(2 * chunkBytes)
}

func TestPipelineBeyondTheQueueOfRepliesDoesNotHang(t *testing.T) {
	testform.Slow(t)
	t.Parallel()
	const limit = 12 << 20
	s := New(Options{Logger: slog.New(slog.DiscardHandler), Memory: budget.NewMemory(limit),
		Open: func(c *Conn) Session { return echo{c} }})
	if err := s.Listen("127.0.0.1:0"); err != nil {
		t.Fatal(err)
	}
	s.Start()
	defer s.Close()
	client, err := net.Dial("tcp", s.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	defer client.Close()
	limitBuffers(client)
	sent, got := make([]byte, limit/10*7), make([]byte, limit/10*7)
	_, _ = rand.NewChaCha8([32]byte{}).Read(sent)
	if _, err := client.Write(sent); err != nil { // a hang ends after ReplyTimeout
		t.Fatal(err)
	}
	if _, err := io.ReadFull(client, got); err != nil || !bytes.Equal(got, sent) {
		t.Errorf("the replies differ from the input: %v", err)
	}
}
