package abandon

import (
	"bytes"
	"crypto/tls"
	"io"
	"log/slog"
	"math/rand/v2"
	"net"
	"strings"
	"syscall"
	"testing"
	"time"

	"kvd/lsm/budget"
)

// countingConn counts the queries of the kernel.
type countingConn struct {
	*net.TCPConn
	queries int
}

func (c *countingConn) SyscallConn() (syscall.RawConn, error) {
	c.queries++
	return c.TCPConn.SyscallConn()
}

func connect(t *testing.T) (client *net.TCPConn, server *countingConn) {
	t.Helper()
	l, err := net.ListenTCP("tcp", &net.TCPAddr{IP: net.IPv4(127, 0, 0, 1)})
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	if client, err = net.DialTCP("tcp", nil, l.Addr().(*net.TCPAddr)); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = client.Close() })
	accepted, err := l.AcceptTCP()
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = accepted.Close() })
	return client, &countingConn{TCPConn: accepted}
}

func TestOnlyConnectionsFromBeforeAPauseAreAbandoned(t *testing.T) {
	const tick = 50 * time.Millisecond // exceeds the resolution of the kernel's clock
	for _, x := range []struct {
		events  string
		want    bool
		queries int // for two writes
	}{
		{"send close", false, 0},
		{"pause send close", true, 2},
		{"pause send close heartbeat", true, 2},
		{"send pause reset heartbeat", true, 2},
		{"pause send heartbeat", false, 2},
		{"pause send heartbeat check close", true, 2},
		{"pause send close heartbeat noreply", false, 2},
		{"pause send close heartbeat noreply check reply", true, 2},
		{"pause heartbeat send close", false, 1},
		{"pause heartbeat send check pause close heartbeat", true, 2},
	} {
		t.Run(x.events, func(t *testing.T) {
			t.Parallel()
			client, server := connect(t)
			var log strings.Builder
			d := &Detector{started: time.Now().Add(-time.Second), log: slog.New(slog.NewTextHandler(&log, nil))}
			d.Stop()
			d.heartbeat.Store(int64(time.Hour)) // a busy machine must not add a pause
			c := ConnOf(WithConn(t.Context(), tls.Server(d.Watch(server, nil), nil)))
			for event := range strings.FieldsSeq(x.events) {
				switch event {
				case "send":
					_, _ = client.Write([]byte{0})
					_, _ = server.Read(make([]byte, 1))
				case "reset":
					_ = client.SetLinger(0)
					fallthrough
				case "close":
					_ = client.Close()
					_, _ = io.ReadAll(server)
				case "pause":
					d.heartbeat.Store(0)
				case "heartbeat":
					time.Sleep(tick)
					d.beat()
					d.heartbeat.Store(int64(time.Hour))
					time.Sleep(tick)
				case "noreply":
					c.ExpectReplies(NoReplies)
				case "reply":
					c.ExpectReplies(AllReplies)
				case "check":
					c.IsAbandoned()
				}
			}
			server.queries = 0
			first, second := c.IsAbandoned(), c.IsAbandoned()
			if first != x.want || second != x.want || server.queries != x.queries {
				t.Errorf("got %v and %v with %d queries, want %v with %d", first, second, server.queries,
					x.want, x.queries)
			}
			if n := strings.Count(log.String(), "\n"); n > 1 || (n == 1) != x.want || d.Abandoned() != uint64(n) {
				t.Errorf("counted %d connections, and logged %q", d.Abandoned(), log.String())
			}
		})
	}
}

// During a pause, the client sends until the buffers of both kernels are full.
func TestBacklogDoesNotHideThatTheClientHasClosed(t *testing.T) {
	input := make([]byte, 3*maxBacklogBytes)
	_, _ = rand.NewChaCha8([32]byte{}).Read(input)
	for _, ending := range []string{"closes", "waits", "sends more"} {
		t.Run(ending, func(t *testing.T) {
			t.Parallel()
			client, server := connect(t)
			_ = client.SetWriteBuffer(1 << 20)
			d, memory := &Detector{started: time.Now(), log: slog.New(slog.DiscardHandler)}, budget.NewMemory(1<<30)
			d.heartbeat.Store(int64(time.Hour))
			c := d.Watch(server, memory.NewAccount(nil))
			sent := 0
			for sent < chunkBytes {
				_ = client.SetWriteDeadline(time.Now().Add(100 * time.Millisecond))
				n, _ := client.Write(input[sent:])
				sent += n
			}
			_ = client.SetWriteDeadline(time.Time{})
			switch rest := input[sent:]; ending {
			case "closes":
				_ = client.Close()
			case "sends more":
				sent = len(input)
				go func() { _, _ = client.Write(rest) }()
			}
			time.Sleep(50 * time.Millisecond)
			d.resumed.Store(int64(time.Since(d.started)))
			time.Sleep(20 * time.Millisecond)

			got := make([]byte, sent)
			_, _ = io.ReadFull(c, got[:chunkBytes])
			want := ending == "closes"
			if !c.IsSuspect() || c.IsAbandoned() != want || c.IsSuspect() != want {
				t.Errorf("want a suspect connection for which IsAbandoned returns %v", want)
			}
			if used := memory.Metrics().UsedBytes; used > 2*maxBacklogBytes || c.Buffered() != used {
				t.Errorf("%d bytes are charged, and %d are buffered", used, c.Buffered())
			}
			if _, err := io.ReadFull(c, got[chunkBytes:]); err != nil || !bytes.Equal(got, input[:sent]) {
				t.Errorf("the input has changed: %v", err)
			}
			if c.IsAbandoned() != want || memory.Metrics().UsedBytes != 0 {
				t.Error("after the last read, the result has changed or memory is still charged")
			}
		})
	}
}
