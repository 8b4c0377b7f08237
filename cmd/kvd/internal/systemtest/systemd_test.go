package systemtest

import (
	"bytes"
	"net"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"kvd/cmd/kvd/internal/demo"
	"kvd/cmd/kvprove/testaddr"
)

// The node reports to systemd only when it serves requests, and SIGHUP stops it as cleanly as SIGTERM.
func TestNodeNotifiesSystemdAndDrainsOnHangup(t *testing.T) {
	systemTest(t)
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

	addr, known := testaddr.Free(), filepath.Join(dir, "known_nodes")
	node := exec.CommandContext(t.Context(), "kvd", "--data", filepath.Join(dir, "data"), "--listen", addr,
		"--admin", "off", "--http", "off", "--known-nodes", known)
	var log bytes.Buffer
	node.Env, node.Stderr = append(demo.WithoutSettings(os.Environ()), "NOTIFY_SOCKET="+socket.Name,
		"KVD_BAKUP=backups"), &log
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
	if !strings.Contains(log.String(), "KVD_BAKUP is not a setting") {
		t.Errorf("the log does not name the misspelled variable:\n%s", &log)
	}
}

// unitSetting returns the words of a setting of the packaged unit.
func unitSetting(t *testing.T, name string) []string {
	unit, err := os.ReadFile(filepath.Join(root, "cmd/kvd/package/kvd.service"))
	if err != nil {
		t.Fatal(err)
	}
	_, rest, _ := strings.Cut(string(unit), "\n"+name+"=")
	line, _, _ := strings.Cut(rest, "\n")
	return strings.Fields(line)
}

func TestUnitAllowsListingAddressesForCertificate(t *testing.T) {
	if families := unitSetting(t, "RestrictAddressFamilies"); !slices.Contains(families, "AF_NETLINK") {
		t.Errorf("net.InterfaceAddrs needs AF_NETLINK, but the unit allows only %s", families)
	}
}

func TestUnitRestartsNodeUnlessSettingIsInvalid(t *testing.T) {
	systemTest(t)
	t.Parallel()
	const panicCode = "2"
	final := unitSetting(t, "RestartPreventExitStatus")
	if slices.Contains(final, panicCode) {
		t.Error("the node is not restarted after a panic")
	}
	for config, wantRestart := range map[string]bool{
		`bakup = "b"`: false, `memtable = "1KiB"`: false, `log-level = "loud"`: false,
		`memory = "1MiB"`: false, `[`: false,
		// These files may appear later, as may the data directory of the node that has bootstrapped.
		`tier = "s3://b/p?endpoint=http://127.0.0.1:1&region=r"`: true, // and so may its credentials
		"id = 'n1'\nlisten = '0.0.0.0:0'":                        true,
		"listen = '0.0.0.0:0'":                                   true,
		`http-token = "absent"`:                                  true,
		"tls = 'absent'\njoin = '127.0.0.1:1'":                   true,
		"tls = '.'\njoin = 'absent.invite'":                      true,
		"tls = '.'\nid = 'n1'":                                   true,
	} {
		dir := t.TempDir()
		for name, text := range map[string]string{"kvd.toml": config, "founded": "n1 127.0.0.1:1"} {
			if err := os.WriteFile(filepath.Join(dir, name), []byte(text), 0o600); err != nil {
				t.Fatal(err)
			}
		}
		args := unitSetting(t, "ExecStart")[1:]
		args[slices.Index(args, "/etc/kvd/kvd.toml")] = "kvd.toml"
		node := exec.CommandContext(t.Context(), "kvd", append(args, "--with-stdin")...)
		node.Dir = dir
		node.Env = []string{"PATH=" + os.Getenv("PATH"), "HOME=" + dir, "KVD_TSL=tls"}
		out, err := node.CombinedOutput()
		code := strconv.Itoa(node.ProcessState.ExitCode())
		if err == nil || slices.Contains(final, code) == wantRestart {
			t.Errorf("%q: exit code %s, want a restart: %v\n%s", config, code, wantRestart, out)
		}
		if wantRestart && !bytes.Contains(out, []byte("KVD_TSL is not a setting")) {
			t.Errorf("%q: a node that cannot start does not name the misspelled variable:\n%s", config, out)
		}
	}
}
