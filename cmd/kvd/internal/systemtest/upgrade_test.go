package systemtest

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"kvd/cmd/kvd/internal/kvdtest"
	"kvd/cmd/kvprove/testform"
	"kvd/netquic"
)

// A standalone node of version 1.2 has no snapshots, without which an export could hold half of a transaction.
func TestUpgradeIsAdvisedBeforeAnExport(t *testing.T) {
	systemTest(t)
	old := releasedBinary(t)
	t.Parallel()
	dir := t.TempDir()
	n, err := kvdtest.StartNodeOf(old, []string{"serve", "-o", "json", "--data", filepath.Join(dir, "data"),
		"--listen", "127.0.0.1:0", "--admin", "off", "--http", "off"}, filepath.Join(dir, "log"))
	if err != nil {
		t.Fatal(err)
	}
	defer end(t, n)
	pin, err := netquic.ReadPin(filepath.Join(dir, "data/tls", netquic.CertFile))
	if err != nil {
		t.Fatal(err)
	}
	client := []string{"--addr", n.Ready.Listen, "--pin", pin.String()}
	kvd(t, append([]string{"put", "k", "v"}, client...)...)

	file := filepath.Join(dir, "export.jsonl")
	out, err := kvdCommand(append([]string{"export", "--jsonl", file}, client...)...).CombinedOutput()
	if err == nil || !strings.Contains(string(out), "cannot export a snapshot; upgrade it") {
		t.Errorf("got %v: %s", err, out)
	}
	if _, err := os.Stat(file); err == nil {
		t.Error("the refused export has left a file")
	}
}

// The steps of "Downgrading" in docs/upgrades.md, after the feature level has risen.
func TestUpgradeIsUndoneFromTheEarlierBackup(t *testing.T) {
	systemTest(t)
	old := releasedBinary(t)
	t.Parallel()
	dir := t.TempDir()
	data, restored := filepath.Join(dir, "data"), filepath.Join(dir, "restored")
	location := filepath.Join(dir, "backups")
	runOld := func(args ...string) (string, error) {
		out, err := exec.Command(old, args...).CombinedOutput()
		return string(out), err
	}

	n, err := kvdtest.StartNodeOf(old, []string{"serve", "-o", "json", "--data", data, "--listen", "127.0.0.1:0",
		"--admin", "off", "--http", "off"}, filepath.Join(dir, "log"))
	if err != nil {
		t.Fatal(err)
	}
	pin, err := netquic.ReadPin(filepath.Join(data, "tls", netquic.CertFile))
	if err != nil {
		t.Fatal(err)
	}
	kvd(t, "put", "k", "before", "--addr", n.Ready.Listen, "--pin", pin.String())
	end(t, n)
	if out, err := runOld("backup", location, "--data", data); err != nil {
		t.Fatalf("%v: %s", err, out)
	}
	time.Sleep(time.Second) // backups are selected by the second
	at := time.Now().UTC().Format(time.RFC3339)
	time.Sleep(time.Second)

	t.Run("the upgraded node runs", func(t *testing.T) {
		_, client := startStandalone(t, dir, "data")
		kvd(t, append([]string{"put", "k", "after"}, client...)...)
	})
	kvd(t, "backup", location, "--data", data)
	out, err := runOld("export", "--jsonl", "-", "--data", data)
	if err == nil || !strings.Contains(out, "belongs to another program") {
		t.Errorf("the old version on the upgraded directory: %v: %s", err, out)
	}

	kvd(t, "restore", location, "--at", at, "--data", restored)
	out, err = runOld("export", "--jsonl", "-", "--data", restored)
	if err != nil || !strings.Contains(out, `"before"`) {
		t.Errorf("the old version on the restored directory: %v: %s", err, out)
	}
}

// restartAs stops node i and starts it with another binary.
func (g *elasticCluster) restartAs(i int, binary string) {
	g.t.Helper()
	g.stats.noteFault("an upgrade", g.nodes[i].ID)
	g.stop(i)
	g.nodes[i].Binary = binary
	g.start(i)
	g.stats.noteFault("the end of an upgrade")
}

// releasedBinary builds kvd of the last release from the git history. Call it before t.Parallel, so
// that no node runs during the build.
func releasedBinary(t *testing.T) string {
	t.Helper()
	testform.SkipRace(t, "the released binary is not instrumented")
	skipUnlessLong(t, "builds kvd again")
	dir := t.TempDir()
	archive := exec.Command("git", "-C", root, "archive", "--output",
		filepath.Join(dir, "source.tar"), lastRelease)
	if out, err := archive.CombinedOutput(); err != nil {
		report := t.Skipf // a shallow clone or a source archive has no history
		if os.Getenv("CI") == "true" {
			report = t.Fatalf
		}
		report("commit %s is not in the git history: %v: %s", lastRelease, err, out)
	}
	source := filepath.Join(dir, "source")
	if err := os.Mkdir(source, 0o755); err != nil {
		t.Fatal(err)
	}
	build := exec.Command("go", "build", "-trimpath", "-o", dir, "./cmd/kvd")
	// Use the settings of package/build, so that both builds share their compiled dependencies.
	build.Dir, build.Env = source, append(os.Environ(), "CGO_ENABLED=0")
	for _, cmd := range []*exec.Cmd{
		exec.Command("tar", "-xf", filepath.Join(dir, "source.tar"), "-C", source), build,
	} {
		if out, err := cmd.CombinedOutput(); err != nil {
			t.Fatalf("%v: %v: %s", cmd, err, out)
		}
	}
	return filepath.Join(dir, "kvd")
}
