package abandon

import (
	"crypto/tls"
	"io"
	"net"
	"strings"
	"syscall"
	"testing"
	"time"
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
		{"pause heartbeat send close", false, 1},
		{"pause heartbeat send check pause close heartbeat", true, 2},
	} {
		t.Run(x.events, func(t *testing.T) {
			t.Parallel()
			client, server := connect(t)
			d := &Detector{started: time.Now().Add(-time.Second)}
			d.Stop()
			d.heartbeat.Store(int64(time.Hour)) // a busy machine must not add a pause
			c := ConnOf(d.Watch(t.Context(), tls.Server(server, nil)))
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
		})
	}
}
