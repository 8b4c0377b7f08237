package main

import (
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/spf13/cobra"

	"kvd/cmd/kvd/internal/cli"
	"kvd/cmd/kvd/internal/commands"
	"kvd/cmd/kvd/internal/kvdtest"
	"kvd/cmd/kvprove/testform"
)

// TestManualFlags checks the kvd commands that the manual shows outside of sh blocks.
// systemtest.TestManual runs the others.
func TestManualFlags(t *testing.T) {
	testform.SkipRace(t, "it checks text")
	t.Parallel()
	root := commands.RootCommand(&cli.Env{Origins: map[string]string{}})
	codeSpan := regexp.MustCompile("`([^`]+)`")
	for _, name := range kvdtest.ManualPages(t, "../..") {
		text, err := os.ReadFile(filepath.Join("..", "..", name))
		if err != nil {
			t.Fatal(err)
		}
		fence := ""
		for i, line := range strings.Split(string(text), "\n") {
			at := fmt.Sprintf("%s:%d", name, i+1)
			isFence := strings.HasPrefix(line, "```")
			switch {
			case isFence && fence == "":
				fence = line
			case isFence:
				fence = ""
			case fence == "":
				if strings.HasPrefix(line, "    kvd ") {
					t.Errorf("%s: put commands in a fenced block, so that they are run", at)
				}
				for _, code := range codeSpan.FindAllStringSubmatch(line, -1) {
					checkFlags(t, root, at, strings.ReplaceAll(code[1], `\|`, " "))
				}
			case fence != "```sh":
				checkFlags(t, root, at, line)
			}
		}
	}
}

// checkFlags checks that the flags exist in a kvd command line that is shown but not run.
func checkFlags(t *testing.T, root *cobra.Command, at, line string) {
	t.Helper()
	command, _, _ := strings.Cut(strings.TrimPrefix(strings.TrimSpace(line), "$ "), "#")
	words := strings.Fields(command)
	if len(words) == 0 || words[0] != "kvd" {
		return
	}
	cmd, _, err := root.Find(words[1:])
	if err != nil {
		t.Errorf("%s: %v", at, err)
		return
	}
	cmd.InitDefaultHelpFlag()
	for _, word := range words {
		name, isFlag := strings.CutPrefix(word, "--")
		name, _, _ = strings.Cut(name, "=")
		if isFlag && name != "" && cmd.Flags().Lookup(name) == nil && cmd.InheritedFlags().Lookup(name) == nil {
			t.Errorf("%s: %s has no --%s", at, cmd.CommandPath(), name)
		}
	}
}

// TestManualLinks checks that the files and headings that the pages link to exist.
func TestManualLinks(t *testing.T) {
	testform.SkipRace(t, "it checks text")
	forContributors := []string{"bench/peers/README.md", "cmd/kvprove/failure-modes.md", "cmd/kvprove/guarantees.md"}
	for _, name := range append(kvdtest.ManualPages(t, "../.."), forContributors...) {
		checkLinks(t, filepath.Join("..", "..", name))
	}
}

// The packages have the manual without the source tree, to which it also links.
func TestPackagedManualHasNoDeadLink(t *testing.T) {
	testform.Slow(t)
	testform.SkipRace(t, "it checks text")
	dir := t.TempDir()
	if out, err := exec.Command("bash", "package/manual", dir).CombinedOutput(); err != nil {
		t.Fatalf("%v: %s", err, out)
	}
	if exec.Command("bash", "package/manual", dir).Run() == nil {
		t.Error("the script has overwritten the files of an existing directory")
	}

	var targets []string
	err := filepath.WalkDir(dir, func(name string, _ fs.DirEntry, err error) error {
		if filepath.Ext(name) == ".md" {
			targets = append(targets, checkLinks(t, name)...)
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}

	for _, want := range []string{"backup.md", "web-page.png", "openapi.json", "alerts.yml", "values.yaml"} {
		if !slices.ContainsFunc(targets, func(name string) bool { return filepath.Base(name) == want }) {
			t.Errorf("no page links to %s", want)
		}
	}
}

// checkLinks reports the links of a page to files and headings that do not exist. It returns the files of all links.
func checkLinks(t *testing.T, page string) (targets []string) {
	text, err := os.ReadFile(page)
	if err != nil {
		t.Fatal(err)
	}

	for _, link := range regexp.MustCompile(`\]\(([^):]+)\)`).FindAllStringSubmatch(string(text), -1) {
		name, heading, _ := strings.Cut(link[1], "#")
		target := page
		if name != "" {
			target = filepath.Join(filepath.Dir(page), name)
		}
		targets = append(targets, target)

		if _, err := os.Stat(target); err != nil {
			t.Errorf("%s: %v", page, err)
		} else if heading != "" && !slices.Contains(headings(t, target), heading) {
			t.Errorf("%s: the heading %s does not exist", page, link[1])
		}
	}
	return targets
}

// TestSourcesNameExistingPages checks the references to the manual in help texts, alerts,
// configuration files and comments.
func TestSourcesNameExistingPages(t *testing.T) {
	testform.SkipRace(t, "it checks text")
	root := os.DirFS(filepath.Join("..", ".."))
	reference := regexp.MustCompile(`\b(docs/[a-z/-]+\.md)(?:#([a-z0-9-]+))?`)
	err := fs.WalkDir(root, ".", func(name string, e fs.DirEntry, err error) error {
		if err != nil || e.IsDir() || !regexp.MustCompile(`\.(go|toml|yml|json|html|service)$`).MatchString(name) {
			return err
		}
		text, err := fs.ReadFile(root, name)
		for _, m := range reference.FindAllStringSubmatch(string(text), -1) {
			page := filepath.Join("..", "..", m[1])
			if _, err := os.Stat(page); err != nil || m[2] != "" && !slices.Contains(headings(t, page), m[2]) {
				t.Errorf("%s: %s does not exist", name, m[0])
			}
		}
		return err
	})
	if err != nil {
		t.Fatal(err)
	}
}

// headings returns the link anchors of the headings of a page.
func headings(t *testing.T, page string) (names []string) {
	t.Helper()
	text, err := os.ReadFile(page)
	if err != nil {
		t.Fatal(err)
	}
	other := regexp.MustCompile(`[^a-z0-9 _-]`)
	for _, heading := range regexp.MustCompile(`(?m)^#+ (.*)$`).FindAllStringSubmatch(string(text), -1) {
		name := other.ReplaceAllString(strings.ToLower(heading[1]), "")
		names = append(names, strings.ReplaceAll(name, " ", "-"))
	}
	return names
}
