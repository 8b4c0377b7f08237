package main

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"
)

// TestUpgradeFromList upgrades a cluster that a list has made, one node after the other, while
// clients go on. Until all are of this version members cannot be changed, and until the first
// change there is a way back.
func TestUpgradeFromList(t *testing.T) {
	if raceDetector {
		t.Skip("builds kvd once more, as it is without the detector")
	}
	skipUnlessLong(t, "builds kvd once more")
	t.Parallel()
	old := releasedBinary(t)
	g := newGrowthOf(t, old, 3)
	keys, rest := g.work(g.stats)
	time.Sleep(time.Second)

	replace := func(i int, binary string) {
		g.stats.befall("an upgrade", g.nodes[i].id)
		g.stop(i)
		g.nodes[i].binary = binary
		g.start(i)
		g.stats.befall("the end of an upgrade")
	}
	refused := func(old string) {
		t.Helper()
		for _, n := range g.nodes {
			if n.id == old {
				continue
			}
			change := func(flag string) error {
				return g.commandAt(n.proxy.addr(), "node", "set", "n1", "--weight", "2", flag)
			}
			isRefused := func(err error) bool {
				return err != nil && strings.Contains(err.Error(), "the first membership change") &&
					strings.Contains(err.Error(), "run an older version: "+old)
			}
			g.await(n.id+" sees that "+old+" is of an older version", func() bool {
				return isRefused(change("--dry-run"))
			})
			if err := change("--yes"); !isRefused(err) {
				t.Errorf("members can be changed at %s while %s is of an older version: %v", n.id, old, err)
			}
		}
	}
	for i := range g.nodes {
		replace(i, "kvd")
		time.Sleep(time.Second)
		if i == 1 {
			refused("n3")
		}
	}
	replace(0, old)
	refused("n1")
	replace(0, "kvd")

	g.await("members can be changed", func() bool {
		return g.command("node", "set", "n1", "--weight", "1", "--yes") == nil
	})
	do := g.joining()
	if err := do(); err != nil {
		t.Fatal(err)
	}
	g.await("the fourth node has its share", func() bool { return g.isSettled(4) })
	rest()
	g.settled(names(keys), time.Minute)
	g.checkKeys(keys)
	t.Logf("%s; %d objects equal on disk", g.stats, g.compareDisks())

	g.nodes[0].binary = old
	if err := g.tryStart(0); err == nil {
		t.Error("an older version starts after the first change")
	}
}

// releasedBinary builds the version that was released, as the history has it.
func releasedBinary(t *testing.T) string {
	t.Helper()
	const released = "b97497d"
	dir := t.TempDir()
	archive := exec.Command("git", "-C", filepath.Join("..", ".."), "archive", "--output",
		filepath.Join(dir, "source.tar"), released)
	if out, err := archive.CombinedOutput(); err != nil {
		t.Skipf("there is no history to build %s from: %v: %s", released, err, out)
	}
	source := filepath.Join(dir, "source")
	if err := os.Mkdir(source, 0o755); err != nil {
		t.Fatal(err)
	}
	binary := filepath.Join(dir, "kvd")
	build := exec.Command("go", "build", "-trimpath", "-o", binary, "./cmd/kvd")
	// With the settings of package/build, so that the two share their compiled dependencies.
	build.Dir, build.Env = source, append(os.Environ(), "CGO_ENABLED=0")
	for _, cmd := range []*exec.Cmd{
		exec.Command("tar", "-xf", filepath.Join(dir, "source.tar"), "-C", source), build,
	} {
		if out, err := cmd.CombinedOutput(); err != nil {
			t.Fatalf("%v: %v: %s", cmd, err, out)
		}
	}
	return binary
}
