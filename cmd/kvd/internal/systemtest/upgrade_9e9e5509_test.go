package systemtest

import (
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"kvd/cmd/kvd/internal/kvdtest"
	"kvd/cmd/kvprove/testaddr"
	"kvd/cmd/kvprove/testform"
)

// TestFeedsExclude9E9E5509 checks that a release without a journal never writes a key of a bucket
// with a change feed, because its watchers would miss the write.
func TestFeedsExclude9E9E5509(t *testing.T) {
	systemTest(t)
	testform.SkipRace(t, "the released binary is not instrumented")
	skipUnlessLong(t, "builds kvd again")
	old := releasedBinaries(t, "9e9e5509", "kvd")[0]
	t.Parallel()
	t.Run("cluster", func(t *testing.T) { testFeedInMixedCluster(t, old) })
	t.Run("standalone", func(t *testing.T) { testFeedOfDowngradedNode(t, old) })
}

func testFeedInMixedCluster(t *testing.T, old string) {
	g := newElasticClusterOf(t, old, 3)
	g.retry(g.makeAtomic)
	for i := range g.nodes {
		for _, n := range g.nodes {
			g.retry(func() error { return g.Run(n.proxy.Addr(), "put", "cfg/k", "v", "--w", "ALL") })
			err := g.Run(n.proxy.Addr(), "bucket", "feed", "cfg")
			if err == nil || !strings.Contains(err.Error(), "older version") {
				t.Fatalf("%s must refuse a feed while only %d members are upgraded: %v", n.ID, i, err)
			}
		}
		g.restartAs(i, "kvd")
	}
	g.retry(func() error { return g.command("bucket", "feed", "cfg") })
	g.retry(func() error { return g.Run(g.nodes[0].proxy.Addr(), "watch", "cfg/", "--until-current") })
	g.stop(0)
	g.nodes[0].Binary = old
	if err := g.tryStart(0); err == nil {
		t.Error("the release has started on the data of a member with a feed")
	}
}

func testFeedOfDowngradedNode(t *testing.T, old string) {
	dir, addr := t.TempDir(), testaddr.Free()
	// run executes one command of the current version on a node of the given version.
	run := func(binary string, args ...string) (string, error) {
		n, err := kvdtest.StartNodeOf(binary, []string{"serve", "-o", "json", "--data", filepath.Join(dir, "data"),
			"--listen", addr, "--admin", "off", "--http", "off"}, filepath.Join(dir, "log"))
		if err != nil {
			t.Fatal(err)
		}
		defer end(t, n)
		cmd := kvdCommand(append(args, "--addr", addr, "--known-nodes", filepath.Join(dir, "known_nodes"))...)
		out, err := cmd.CombinedOutput()
		return string(out), err
	}
	for _, step := range []struct {
		binary, line, output string
		fails                bool
	}{
		{old, "put cfg/k before", "", false},
		{old, "bucket feed cfg", "older version", true},
		{old, "watch cfg/", "older version", true},
		{"kvd", "bucket feed cfg", "change feed on", false},
		{old, "put cfg/k missed", "cannot decode", true},
		{old, "get cfg/k", "before", false},
		{"kvd", "watch cfg/ --until-current", "cfg/k\tbefore", false},
		{"kvd", "bucket feed cfg --off", "change feed off", false},
		{old, "put cfg/k after", "", false},
	} {
		out, err := run(step.binary, strings.Fields(step.line)...)
		if _, fails := err.(*exec.ExitError); fails != step.fails || !strings.Contains(out, step.output) {
			t.Errorf("%+v: %v: %s", step, err, out)
		}
	}
}
