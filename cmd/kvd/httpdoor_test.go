package main

import (
	"bufio"
	"errors"
	"fmt"
	"net"
	"net/http"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"kvd/cmd/kvd/internal/daemon"
)

// upload begins to put a value, and returns when the node waits for its bytes.
func upload(t *testing.T, url, key string, size int) (net.Conn, *bufio.Reader) {
	t.Helper()
	host := strings.TrimPrefix(url, "http://")
	conn, err := net.Dial("tcp", host)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = conn.Close() })
	fmt.Fprintf(conn, "PUT /v1/kv/%s HTTP/1.1\r\nHost: %s\r\nContent-Length: %d\r\n"+
		"Expect: 100-continue\r\n\r\n", key, host, size)
	answers := bufio.NewReader(conn)
	if line, err := answers.ReadString('\n'); err != nil || !strings.Contains(line, "100") {
		t.Fatal(line, err)
	}
	_, _ = answers.ReadString('\n') // the empty line
	return conn, answers
}

// TestStopLetsHTTPFinish: a value that is on its way when the node is stopped gets there. A client
// that never sends the rest of his does not keep the node from ending.
func TestStopLetsHTTPFinish(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	args := []string{"serve", "-o", "json", "--listen", "127.0.0.1:0", "--admin", "off",
		"--data", filepath.Join(dir, "data"), "--drain-timeout", "4s"}
	n, err := startNode(args, filepath.Join(dir, "log"))
	if err != nil {
		t.Fatal(err)
	}
	upload(t, n.ready.HTTP, "stuck", 5)
	conn, answers := upload(t, n.ready.HTTP, "slow", 5)
	if err := n.cmd.Process.Signal(syscall.SIGTERM); err != nil {
		t.Fatal(err)
	}
	for { // until nobody else is let in
		other, err := net.Dial("tcp", strings.TrimPrefix(n.ready.HTTP, "http://"))
		if err != nil {
			break
		}
		_ = other.Close()
	}
	if _, err := conn.Write([]byte("hello")); err != nil {
		t.Fatal(err)
	}
	resp, err := http.ReadResponse(answers, nil)
	if err != nil || resp.StatusCode != http.StatusNoContent {
		t.Fatal(resp, err)
	}
	if err := n.cmd.Wait(); err != nil {
		t.Fatal(err)
	}
	if n, err = startNode(args, filepath.Join(dir, "log")); err != nil {
		t.Fatal(err)
	}
	defer func() { _ = n.cmd.Process.Kill() }()
	if resp, err = http.Get(n.ready.HTTP + "/v1/kv/slow"); err != nil || resp.StatusCode != http.StatusOK {
		t.Error(resp, err)
	}
	_ = resp.Body.Close()
}

// TestNodeStartsWhereThePortForHTTPIsTaken: nobody has asked for it, so it takes another one.
func TestNodeStartsWhereThePortForHTTPIsTaken(t *testing.T) {
	t.Parallel()
	var listen string
	var taken net.Listener
	for taken == nil {
		listen = freeAddr()
		addr, err := net.ResolveTCPAddr("tcp", listen)
		if err != nil {
			t.Fatal(err)
		}
		addr.Port += daemon.HTTPPortOffset
		taken, _ = net.Listen("tcp", addr.String()) // else the next one
	}
	defer taken.Close()
	dir := t.TempDir()
	args := []string{"serve", "-o", "json", "--listen", listen, "--admin", "off",
		"--data", filepath.Join(dir, "data")}
	n, err := startNode(args, filepath.Join(dir, "log"))
	if err != nil {
		t.Fatal(err)
	}
	resp, err := http.Get(n.ready.HTTP)
	if err != nil || resp.StatusCode != http.StatusOK {
		t.Error(resp, err)
	}
	_ = resp.Body.Close()
	if err := errors.Join(n.cmd.Process.Signal(syscall.SIGTERM), n.cmd.Wait()); err != nil {
		t.Error(err)
	}
	args = append(args, "--http", taken.Addr().String())
	n, err = startNode(args, filepath.Join(dir, "log"))
	if err == nil || !strings.Contains(err.Error(), "start the HTTP front end: listen tcp") {
		t.Errorf("the port that was asked for is taken: %v", err)
	}
	if err == nil {
		_ = n.cmd.Process.Kill()
	}
}
