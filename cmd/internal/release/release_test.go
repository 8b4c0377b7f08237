package release

import (
	"fmt"
	"os"
	"os/exec"
	"regexp"
	"runtime/debug"
	"strings"
	"testing"

	"kvd/replication/ring"
)

const root = "../../../"

func TestVersionOfABuild(t *testing.T) {
	clean := []debug.BuildSetting{{Key: "vcs.revision", Value: "0123456789abcdef"},
		{Key: "vcs.modified", Value: "false"}}
	modified := []debug.BuildSetting{clean[0], {Key: "vcs.modified", Value: "true"}}
	tool := func(version string) debug.BuildInfo {
		return debug.BuildInfo{Main: debug.Module{Version: "v0.0.0-00010101000000-000000000000",
			Replace: &debug.Module{Path: "example.test/kvd.git", Version: version}}}
	}
	for _, c := range []struct {
		info   debug.BuildInfo
		suffix string
	}{
		{debug.BuildInfo{Main: debug.Module{Version: "(devel)"}}, ""},
		{debug.BuildInfo{Main: debug.Module{Version: "v1.2.3"}, Settings: clean}, "+0123456789ab"},
		{debug.BuildInfo{Main: debug.Module{Version: "(devel)"}, Settings: modified}, "+0123456789ab.changes"},
		{tool("v0.0.0-20260101000000-0123456789ab"), "+0123456789ab"},
		{tool("v1.2.3"), ""},
		{tool("(devel)"), ""},
	} {
		if got := versionOf(&c.info); got != Number+c.suffix {
			t.Errorf("version %s, want %s", got, Number+c.suffix)
		}
	}
}

func TestFilesAgreeWithTheNumber(t *testing.T) {
	// A pattern that begins with \A matches only the newest entry of a list.
	for _, c := range []struct{ file, pattern string }{
		{"CHANGELOG.md", `(?s)\A.*?\n## (\S+)`},
		{"cmd/kvd/package/chart/Chart.yaml", `(?m)^appVersion: "(.*)"$`},
		{"cmd/kvd/package/chart/Chart.yaml", `(?m)^version: (.*?)(?:\.0)?$`},
		{"docs/kubernetes.md", `\b(?:kvd:|image\.tag=)(\d+(?:\.\d+)+)`},
		{"README.md", `\[version (\S+)\]`},
		{"docs/upgrades.md", `(?s)\A.*?\n\| (\d\S+) \|`},
	} {
		text, err := os.ReadFile(root + c.file)
		if err != nil {
			t.Fatal(err)
		}
		matches := regexp.MustCompile(c.pattern).FindAllStringSubmatch(string(text), -1)
		if len(matches) == 0 {
			t.Errorf("%s: nothing matches %s", c.file, c.pattern)
		}
		for _, m := range matches {
			if m[1] != Number {
				t.Errorf("%s has version %s, want %s", c.file, m[1], Number)
			}
		}
	}
}

func TestManualHasTheHighestFeatureLevel(t *testing.T) {
	text, err := os.ReadFile(root + "docs/upgrades.md")
	row := regexp.MustCompile(fmt.Sprintf(`(?m)^\| %s \|[^|]*\| %d \|`, regexp.QuoteMeta(Number), ring.Features))
	if err != nil || !row.Match(text) {
		t.Errorf("docs/upgrades.md has no row that matches %s: %v", row, err)
	}
}

func TestPackagesHaveTheNumber(t *testing.T) {
	if _, err := exec.LookPath("bash"); err != nil {
		t.Skip("the packaging scripts need bash")
	}
	out, err := exec.Command("bash", root+"cmd/kvd/package/version").Output()
	if got, _, _ := strings.Cut(strings.TrimSpace(string(out)), "+"); err != nil || got != Number {
		t.Errorf("the packages have version %q, want %s: %v", out, Number, err)
	}
}
