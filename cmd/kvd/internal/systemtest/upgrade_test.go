package systemtest

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
)

// TestUpgradeFromList performs a rolling upgrade, under load, of a cluster that was bootstrapped
// from a member list. Membership changes must be refused until all nodes are upgraded, and a
// downgrade must be possible until the first change.
func TestUpgradeFromList(t *testing.T) {
	systemTest(t)
	testform.SkipRace(t, "the released binary is not instrumented")
	skipUnlessLong(t, "builds kvd again")
	old := releasedBinaries(t, "b97497d", "kvd")[0]
	t.Parallel()
	g := newElasticClusterOf(t, old, 3)
	keys, stopClients := g.startClients(g.stats)
	time.Sleep(time.Second)

	refused := func(old string) {
		t.Helper()
		for _, n := range g.nodes {
			if n.ID == old {
				continue
			}
			change := func(flag string) error {
				return g.Run(n.proxy.Addr(), "node", "set", "n1", "--weight", "2", flag)
			}
			isRefused := func(err error) bool {
				return err != nil && strings.Contains(err.Error(), "the first membership change") &&
					strings.Contains(err.Error(), "run an older version: "+old)
			}
			g.await(n.ID+" sees that "+old+" runs an older version", func() bool {
				return isRefused(change("--dry-run"))
			})
			if err := change("--yes"); !isRefused(err) {
				t.Errorf("%s did not refuse a membership change while %s runs an older version: %v", n.ID, old, err)
			}
		}
	}
	for i := range g.nodes {
		g.restartAs(i, "kvd")
		time.Sleep(time.Second)
		if i == 1 {
			refused("n3")
		}
	}
	g.restartAs(0, old)
	refused("n1")
	g.restartAs(0, "kvd")

	g.await("members can be changed", func() bool {
		return g.command("node", "set", "n1", "--weight", "1", "--yes") == nil
	})
	do := g.prepareJoin()
	if err := do(); err != nil {
		t.Fatal(err)
	}
	g.await("the fourth node has its share", func() bool { return g.isSettled(4) })
	stopClients()
	g.awaitConvergence(keyNames(keys), time.Minute)
	g.checkKeys(keys)
	t.Logf("%s; %d objects equal on disk", g.stats, g.compareDisks())

	g.nodes[0].Binary = old
	if err := g.tryStart(0); err == nil {
		t.Error("an older version started after the first membership change")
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

// releasedBinaries builds commands of a released version from the git history. Call it before
// t.Parallel, so that no node runs during the build.
func releasedBinaries(t *testing.T, released string, commands ...string) (binaries []string) {
	t.Helper()
	dir := t.TempDir()
	archive := exec.Command("git", "-C", root, "archive", "--output",
		filepath.Join(dir, "source.tar"), released)
	if out, err := archive.CombinedOutput(); err != nil {
		report := t.Skipf // a shallow clone or a source archive has no history
		if os.Getenv("CI") == "true" {
			report = t.Fatalf
		}
		report("commit %s is not in the git history: %v: %s", released, err, out)
	}
	source := filepath.Join(dir, "source")
	if err := os.Mkdir(source, 0o755); err != nil {
		t.Fatal(err)
	}
	build := exec.Command("go", "build", "-trimpath", "-o", dir)
	for _, name := range commands {
		build.Args = append(build.Args, "./cmd/"+name)
		binaries = append(binaries, filepath.Join(dir, name))
	}
	// Use the settings of package/build, so that both builds share their compiled dependencies.
	build.Dir, build.Env = source, append(os.Environ(), "CGO_ENABLED=0")
	for _, cmd := range []*exec.Cmd{
		exec.Command("tar", "-xf", filepath.Join(dir, "source.tar"), "-C", source), build,
	} {
		if out, err := cmd.CombinedOutput(); err != nil {
			t.Fatalf("%v: %v: %s", cmd, err, out)
		}
	}
	return binaries
}
