package systemtest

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
	"kvd/cmd/kvd/internal/kvdtest"
	"kvd/cmd/kvprove/testaddr"
)

// startUpload sends the header of a PUT request and returns once the node is waiting for the body.
func startUpload(t *testing.T, url, key string, size int) (net.Conn, *bufio.Reader) {
	t.Helper()
	host := strings.TrimPrefix(url, "http://")
	conn, err := net.Dial("tcp", host)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = conn.Close() })
	fmt.Fprintf(conn, "PUT /v1/kv/%s HTTP/1.1\r\nHost: %s\r\nContent-Length: %d\r\n"+
		"Expect: 100-continue\r\n\r\n", key, host, size)
	responses := bufio.NewReader(conn)
	if line, err := responses.ReadString('\n'); err != nil || !strings.Contains(line, "100") {
		t.Fatal(line, err)
	}
	_, _ = responses.ReadString('\n') // the empty line
	return conn, responses
}

// TestShutdownDrainsHTTPRequests checks that an upload in flight completes during shutdown, and
// that a client that never sends its body does not prevent the node from exiting.
func TestShutdownDrainsHTTPRequests(t *testing.T) {
	systemTest(t)
	t.Parallel()
	dir := t.TempDir()
	args := []string{"serve", "-o", "json", "--listen", "127.0.0.1:0", "--admin", "off",
		"--data", filepath.Join(dir, "data"), "--drain-timeout", "4s"}
	n, err := kvdtest.StartNode(args, filepath.Join(dir, "log"))
	if err != nil {
		t.Fatal(err)
	}
	startUpload(t, n.Ready.HTTP, "stuck", 5)
	conn, responses := startUpload(t, n.Ready.HTTP, "slow", 5)
	if err := n.Cmd.Process.Signal(syscall.SIGTERM); err != nil {
		t.Fatal(err)
	}
	for { // wait until the listener is closed
		other, err := net.Dial("tcp", strings.TrimPrefix(n.Ready.HTTP, "http://"))
		if err != nil {
			break
		}
		_ = other.Close()
	}
	if _, err := conn.Write([]byte("hello")); err != nil {
		t.Fatal(err)
	}
	resp, err := http.ReadResponse(responses, nil)
	if err != nil || resp.StatusCode != http.StatusNoContent {
		t.Fatal(resp, err)
	}
	if err := n.Cmd.Wait(); err != nil {
		t.Fatal(err)
	}
	if n, err = kvdtest.StartNode(args, filepath.Join(dir, "log")); err != nil {
		t.Fatal(err)
	}
	defer func() {
		_ = n.Cmd.Process.Kill()
		_ = n.Cmd.Wait() // the node must not create files while its directory is being removed
	}()
	if resp, err = http.Get(n.Ready.HTTP + "/v1/kv/slow"); err != nil || resp.StatusCode != http.StatusOK {
		t.Error(resp, err)
	}
	_ = resp.Body.Close()
}

// TestDefaultHTTPPortInUse checks that a node picks another HTTP port if the default one is in use,
// but fails if the port was set explicitly.
func TestDefaultHTTPPortInUse(t *testing.T) {
	systemTest(t)
	t.Parallel()
	var listen string
	var taken net.Listener
	for taken == nil {
		listen = testaddr.Free()
		addr, err := net.ResolveTCPAddr("tcp", listen)
		if err != nil {
			t.Fatal(err)
		}
		addr.Port += daemon.HTTPPortOffset
		taken, _ = net.Listen("tcp", addr.String()) // on failure, try the next address
	}
	defer taken.Close()
	dir := t.TempDir()
	args := []string{"serve", "-o", "json", "--listen", listen, "--admin", "off",
		"--data", filepath.Join(dir, "data")}
	n, err := kvdtest.StartNode(args, filepath.Join(dir, "log"))
	if err != nil {
		t.Fatal(err)
	}
	resp, err := http.Get(n.Ready.HTTP)
	if err != nil || resp.StatusCode != http.StatusOK {
		t.Error(resp, err)
	}
	_ = resp.Body.Close()
	if err := errors.Join(n.Cmd.Process.Signal(syscall.SIGTERM), n.Cmd.Wait()); err != nil {
		t.Error(err)
	}
	args = append(args, "--http", taken.Addr().String())
	n, err = kvdtest.StartNode(args, filepath.Join(dir, "log"))
	if err == nil || !strings.Contains(err.Error(), "start the HTTP front end: listen tcp") {
		t.Errorf("start with --http on a port in use: got %v, want a listen error", err)
	}
	if err == nil {
		_ = n.Cmd.Process.Kill()
	}
}
