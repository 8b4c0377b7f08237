package systemtest

import (
	"fmt"
	"io"
	"net"
	"strings"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"kvd/replication/client"
)

// rawWrite is a request that changes the key atomic/KEY.
type rawWrite struct {
	name, addr string
	request    string
	refusal    string // how the reply begins if the request is not executed
}

// rawWrites returns a request for each path from a front end to the node.
func rawWrites(n *chaosNode) []rawWrite {
	ready := n.Ready
	web := strings.TrimPrefix(ready.HTTP, "http://")
	const headers = " HTTP/1.1\r\nHost: localhost\r\n"
	// This value exceeds the receive window, so the FIN behind it stays in the client's kernel during a pause.
	large := strings.Repeat("v", 400_000)
	return []rawWrite{
		{"http-put", web, "PUT /v1/kv/atomic/KEY" + headers + "Content-Length: 1\r\n\r\n1", "HTTP/1.1 503"},
		{"http-delete", web, "DELETE /v1/kv/atomic/KEY" + headers + "\r\n", "HTTP/1.1 503"},
		{"redis-set", ready.Redis, "SET KEY 1\r\n", "-LOADING"},
		{"redis-del", ready.Redis, "DEL KEY\r\n", "-LOADING"},
		{"redis-incr", ready.Redis, "INCR KEY\r\n", "-LOADING"},
		{"redis-mset", ready.Redis, "MSET KEY 1 KEY-other 1\r\n", "-LOADING"},
		{"redis-multi", ready.Redis, "MULTI\r\nAPPEND KEY 1\r\nEXEC\r\n", "+OK\r\n+QUEUED\r\n-LOADING"},
		{"memcached-set", ready.Memcached, "set KEY 0 0 1\r\n1\r\n", "SERVER_ERROR"},
		{"memcached-delete", ready.Memcached, "delete KEY\r\n", "SERVER_ERROR"},
		{"memcached-noreply", ready.Memcached, "set KEY 0 0 1 noreply\r\n1\r\nget KEY\r\n", ""},
		{"memcached-quiet", ready.Memcached, "ms KEY 1 q\r\n1\r\nmn\r\n", "SERVER_ERROR"},
		{"http-pipeline", web, "PUT /v1/kv/atomic/KEY" + headers + "Content-Length: 1\r\n\r\n1" +
			"PUT /v1/kv/atomic/KEY-large" + headers + "Content-Length: 400000\r\n\r\n" + large, "HTTP/1.1 503"},
		{"redis-pipeline", ready.Redis, "SET KEY 1\r\n*2\r\n$4\r\nECHO\r\n$400000\r\n" + large + "\r\n", "-LOADING"},
		{"memcached-pipeline", ready.Memcached, "set KEY 0 0 1\r\n1\r\nset KEY-large 0 0 400000\r\n" + large + "\r\n",
			"SERVER_ERROR"},
	}
}

// TestPausedNodeDropsAbandonedWrites leaves writes in the sockets of a paused node. The node must execute only those
// whose connections are still open. After the pause, a client may again close its connection right after its request.
func TestPausedNodeDropsAbandonedWrites(t *testing.T) {
	systemTest(t)
	t.Parallel()
	c := newApplicationCluster(t)
	other := c.clientThrough(c.nodes[1])
	writes := rawWrites(c.nodes[0])
	for _, w := range writes {
		for _, ending := range []string{"-close", "-reset", "-half", "-open", "-after"} {
			c.retry(func() error {
				_, err := other.Put(t.Context(), []byte("atomic/"+w.name+ending), []byte("7"), client.WriteOptions{})
				return err
			})
		}
	}
	isChanged := func(key string) bool {
		var v client.Values
		c.retry(func() (err error) {
			v, err = other.Get(t.Context(), []byte("atomic/"+key), client.ReadOptions{})
			return err
		})
		return len(v.All) != 1 || string(v.All[0]) != "7"
	}

	for _, w := range writes { // the first request of a front end also fetches the ring
		_, _ = io.ReadAll(w.sendLast(t, "-before"))
	}
	c.pause(0, true)
	pid := c.nodes[0].PID // the signal takes effect asynchronously
	if err := unix.Waitid(unix.P_PID, pid, nil, unix.WSTOPPED, nil); err != nil {
		t.Fatal(err)
	}
	var halfClosed []*net.TCPConn
	for _, w := range writes {
		_ = w.send(t, "-close").Close()
		reset := w.send(t, "-reset")
		_ = reset.SetLinger(0)
		_ = reset.Close()
		halfClosed = append(halfClosed, w.sendLast(t, "-half"))
		w.send(t, "-open")
	}
	time.Sleep(400 * time.Millisecond)
	c.pause(0, false)

	for i, w := range writes {
		if reply, err := io.ReadAll(halfClosed[i]); !strings.HasPrefix(string(reply), w.refusal) {
			t.Errorf("%s: got the reply %.80q, %v; want %q", w.name, reply, err, w.refusal)
		}
		c.retry(func() error { // a busy machine can pause the node again
			if reply, _ := io.ReadAll(w.sendLast(t, "-after")); !isChanged(w.name + "-after") {
				return fmt.Errorf("%s was not executed after the pause: %q", w.name, reply)
			}
			return nil
		})
	}
	executed := 0
	for _, w := range writes {
		for _, ending := range []string{"-close", "-reset", "-half"} {
			if isChanged(w.name + ending) {
				t.Errorf("%s was executed for a closed connection", w.name+ending)
			}
		}
		if isChanged(w.name + "-open") {
			executed++
		}
	}
	if executed == 0 { // some may fail, because partition leaders can change during the pause
		t.Error("no write was executed for a client that kept waiting")
	}
}

// A client that expects no reply closes its connection because it has finished, not because it has given up.
func TestPausedNodeKeepsWritesWithoutReplies(t *testing.T) {
	systemTest(t)
	t.Parallel()
	c := newApplicationCluster(t)
	other, addr := c.clientThrough(c.nodes[1]), c.nodes[0].Ready.Memcached
	for _, w := range []rawWrite{
		{name: "noreply", addr: addr, request: "set KEY 0 0 1 noreply\r\n1\r\n"},
		{name: "quit", addr: addr, request: "add KEY 0 0 1 noreply\r\n1\r\nquit\r\n"},
		{name: "quiet", addr: addr, request: "ms KEY 1 q\r\n1\r\n"},
	} {
		c.retry(func() error { // a write can fail, because partition leaders can change during the pause
			c.pause(0, true)
			if err := unix.Waitid(unix.P_PID, c.nodes[0].PID, nil, unix.WSTOPPED, nil); err != nil {
				t.Fatal(err)
			}
			conn := w.sendLast(t, "")
			time.Sleep(400 * time.Millisecond)
			c.pause(0, false)
			_, _ = io.ReadAll(conn)
			v, err := other.Get(t.Context(), []byte("atomic/"+w.name), client.ReadOptions{})
			if err == nil && len(v.All) == 0 {
				err = fmt.Errorf("%q was dropped", w.request)
			}
			return err
		})
	}
}

// sendLast is like send, and then half-closes the connection.
func (w rawWrite) sendLast(t *testing.T, suffix string) *net.TCPConn {
	t.Helper()
	conn := w.send(t, suffix)
	_ = conn.CloseWrite()
	return conn
}

// send sends the request on a new connection. Its key is the name of the request and a suffix.
func (w rawWrite) send(t *testing.T, suffix string) *net.TCPConn {
	t.Helper()
	conn, err := net.Dial("tcp", w.addr)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = conn.Close() })
	_ = conn.SetDeadline(time.Now().Add(2 * time.Minute))
	if _, err := io.WriteString(conn, strings.ReplaceAll(w.request, "KEY", w.name+suffix)); err != nil {
		t.Fatal(err)
	}
	return conn.(*net.TCPConn)
}
