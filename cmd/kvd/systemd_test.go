package main

import (
	"bytes"
	"net"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"strings"
	"syscall"
	"testing"
	"time"

	"kvd/cmd/kvd/internal/demo"
)

// The node reports to systemd only when it serves requests, and SIGHUP stops it as cleanly as SIGTERM.
func TestNodeNotifiesSystemdAndDrainsOnHangup(t *testing.T) {
	t.Parallel()
	dir, err := os.MkdirTemp("", "kvd") // the path of a socket has to be short
	if err != nil {
		t.Fatal(err)
	}
	defer os.RemoveAll(dir)
	socket := &net.UnixAddr{Net: "unixgram", Name: filepath.Join(dir, "notify")}
	manager, err := net.ListenUnixgram(socket.Net, socket)
	if err != nil {
		t.Fatal(err)
	}
	defer manager.Close()

	addr, known := freeAddr(), filepath.Join(dir, "known_nodes")
	node := exec.CommandContext(t.Context(), "kvd", "--data", filepath.Join(dir, "data"), "--listen", addr,
		"--admin", "off", "--http", "off", "--known-nodes", known)
	var log bytes.Buffer
	node.Env, node.Stderr = append(demo.WithoutSettings(os.Environ()), "NOTIFY_SOCKET="+socket.Name), &log
	if err := node.Start(); err != nil {
		t.Fatal(err)
	}
	if err := manager.SetReadDeadline(time.Now().Add(time.Minute)); err != nil {
		t.Fatal(err)
	}
	message := make([]byte, 100)
	if n, err := manager.Read(message); err != nil || string(message[:n]) != "READY=1" {
		t.Fatalf("systemd received %q, %v", message[:n], err)
	}
	kvd(t, "put", "k", "v", "--addr", addr, "--known-nodes", known, "--timeout", "1m")

	stop := syscall.SIGHUP
	if signal.Ignored(stop) { // under nohup, the node inherits the ignored signal and must survive it
		if err := node.Process.Signal(stop); err != nil {
			t.Fatal(err)
		}
		kvd(t, "get", "k", "--addr", addr, "--known-nodes", known, "--timeout", "1m")
		stop = syscall.SIGTERM
	}
	if err := node.Process.Signal(stop); err != nil {
		t.Fatal(err)
	}
	if err := node.Wait(); err != nil || !strings.Contains(log.String(), `"msg":"stopped"`) {
		t.Errorf("after %v: %v\n%s", stop, err, &log)
	}
}
