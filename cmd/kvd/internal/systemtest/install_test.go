package systemtest

import (
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"kvd/cmd/internal/release"
	"kvd/cmd/kvd/internal/demo"
	"kvd/cmd/kvprove/testform"
)

// TestInstallAsGoTool adds kvd to another module as a tool from a git URL, as the README describes.
// The URL is redirected to a local repository. The test compiles throughout, so it is not parallel.
func TestInstallAsGoTool(t *testing.T) {
	systemTest(t)
	testform.SkipRace(t, "it only compiles")
	skipUnlessLong(t, "builds kvd again")
	dir := t.TempDir()
	flags := "GOFLAGS=-modcacherw"
	if strings.Contains(os.Getenv("GOFLAGS"), "-trimpath") { // to find the dependencies in the build cache
		flags += " -trimpath"
	}
	env := append(demo.WithoutSettings(os.Environ()), "GOPRIVATE=example.test", flags,
		"GOGC=400", // the compiler trades memory for processor time
		"GIT_CONFIG_COUNT=1", "GIT_CONFIG_KEY_0=url."+dir+"/kvd.git.insteadOf",
		"GIT_CONFIG_VALUE_0=https://example.test/kvd")
	run := func(in string, command ...string) string {
		t.Helper()
		cmd := exec.Command(command[0], command[1:]...)
		cmd.Dir, cmd.Env = in, env
		out, err := cmd.CombinedOutput()
		if err != nil {
			t.Fatalf("%s: %v\n%s", strings.Join(command, " "), err, out)
		}
		return strings.TrimSpace(string(out))
	}
	if err := exec.Command("git", "rev-parse", "HEAD").Run(); err != nil {
		t.Skip("not a git checkout")
	}
	commit := run(".", "git", "rev-parse", "--short=12", "HEAD")
	run(".", "git", "clone", "--quiet", "--bare", root, dir+"/kvd.git")
	run(dir+"/kvd.git", "git", "branch", "--force", "trunk", commit)

	app := filepath.Join(dir, "app")
	if err := os.Mkdir(app, 0o755); err != nil {
		t.Fatal(err)
	}
	run(app, "go", "mod", "init", "app")
	run(app, "go", "mod", "edit", "-replace=kvd=example.test/kvd.git@trunk")
	run(app, "go", "get", "-tool", "kvd/cmd/kvd")
	if got := run(app, "go", "tool", "kvd", "version"); !strings.HasSuffix(got, " "+release.Number+"+"+commit) {
		t.Errorf("version is %q, want %s+%s", got, release.Number, commit)
	}
}
