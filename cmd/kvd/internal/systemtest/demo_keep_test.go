package systemtest

import (
	"bufio"
	"encoding/json"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"kvd/cmd/kvd/internal/demo"
	"kvd/cmd/kvprove/testform"
)

// TestDemoKeep checks that the commands that the demo suggests work, even with one node down, and
// that Ctrl-C removes all files.
func TestDemoKeep(t *testing.T) {
	systemTest(t)
	testform.SkipRace(t, "a cluster of real processes")
	t.Parallel()
	temp, tree := t.TempDir(), t.TempDir()
	if err := os.WriteFile(filepath.Join(tree, "a"), []byte("aaa"), 0o600); err != nil {
		t.Fatal(err)
	}
	cmd := exec.Command("kvd", "demo", tree, "--write-for", "300ms", "--keep", "-o", "json")
	cmd.Env = append(demo.WithoutSettings(os.Environ()), "TMPDIR="+temp)
	stdout, err := cmd.StdoutPipe()
	if err != nil {
		t.Fatal(err)
	}
	var output strings.Builder
	cmd.Stderr = &output
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	defer func() { _ = cmd.Process.Kill() }()
	var kept struct {
		Phase, Addr, TLS string
		Process          int
	}
	var phases strings.Builder
	for lines := bufio.NewScanner(stdout); kept.Phase != "keep"; {
		if !lines.Scan() {
			t.Fatalf("the demo exited before the keep phase: %v\n%s", cmd.Wait(), output.String())
		}
		phases.Write(lines.Bytes())
		if err := json.Unmarshal(lines.Bytes(), &kept); err != nil {
			t.Fatal(err)
		}
	}
	for _, want := range []string{`"phase":"start"`, `"acknowledged_share":`, `"phase":"overwrite"`,
		`"phase":"proof"`, `"lost":0`, `"total":1024000`} {
		if !strings.Contains(phases.String(), want) {
			t.Errorf("no %s in %s", want, phases.String())
		}
	}
	if strings.Contains(phases.String(), "Imported") {
		t.Errorf("human-readable text in the JSON output: %s", phases.String())
	}
	kvd := func(want string, args ...string) {
		t.Helper()
		c := kvdCommand(args...)
		c.Env = append(c.Env, "KVD_ADDR="+kept.Addr, "KVD_TLS="+kept.TLS)
		out, err := c.CombinedOutput()
		if err != nil || !strings.Contains(string(out), want) {
			t.Errorf("%q: %v\n%s", args, err, out)
		}
	}
	kvd("", "put", "greeting", "hello")
	kvd("n5", "ring")
	kvd("replica 3", "explain", "greeting")
	if err := syscall.Kill(kept.Process, syscall.SIGKILL); err != nil {
		t.Fatal(err)
	}
	kvd("hello", "get", "greeting")
	kvd("", "put", "greeting", "hello again")
	kvd("hello again", "get", "greeting")
	kvd("aaa", "get", "a")
	if err := cmd.Process.Signal(os.Interrupt); err != nil {
		t.Fatal(err)
	}
	_, _ = io.Copy(io.Discard, stdout) // drain the pipe before Wait closes it
	if err := cmd.Wait(); err != nil {
		t.Errorf("%v\n%s", err, output.String())
	}
	if left, err := os.ReadDir(temp); err != nil || len(left) > 0 {
		t.Errorf("the demo left %v, %v", left, err)
	}
}
