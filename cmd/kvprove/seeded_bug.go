package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
)

// seededBugDir holds one patch per seeded bug. Each patch starts with a header, which git ignores:
//
//	a one-line description, naming any project known to have shipped a similar bug
//
//	tests: ./lsm ^TestCrash(AtEveryOperation|DuringRecovery)$
//	hangs: yes
//	tags: fewpartitions
//	seed: 7
//	assertion: a promise never decreases
//
//	--- a/lsm/commit.go
//	+++ b/lsm/commit.go
//	...
//
// "tests" gives the package and a regular expression for the tests that must catch the bug. They
// must catch it in every run, so prefer a deterministic unit test of the changed package. "hangs"
// means that a test that never finishes counts as catching the bug. "tags" gives build tags.
// "seed" is the one seed that a cluster simulation runs. "assertion" requires that the tests fail
// with a violated invariant whose sentence contains the text; see replication/internal/invariants.
const seededBugDir = "cmd/kvprove/museum"

// seededBug is a parsed patch from seededBugDir.
type seededBug struct {
	name        string // the file name without .patch
	description string
	pkg         string
	run         string
	hangs       bool
	tags        string
	seed        string
	assertion   string
	patch       []byte   // the whole file
	files       []string // the files that the patch changes
}

func readSeededBugs() ([]seededBug, error) {
	names, err := filepath.Glob(filepath.Join(moduleFile(seededBugDir), "*.patch"))
	if err != nil {
		return nil, err
	}

	var all []seededBug
	for _, name := range names {
		text, err := os.ReadFile(name)
		if err != nil {
			return nil, err
		}
		x, err := parseSeededBug(strings.TrimSuffix(filepath.Base(name), ".patch"), text)
		if err != nil {
			return nil, fmt.Errorf("%s: %w", name, err)
		}
		all = append(all, x)
	}
	return all, nil
}

var changedFile = regexp.MustCompile(`(?m)^--- a/(\S+)`)

func parseSeededBug(name string, text []byte) (seededBug, error) {
	x := seededBug{name: name, patch: text}
	head, _, _ := strings.Cut(string(text), "\n--- a/")
	description, settings, _ := strings.Cut(head, "\n")
	x.description = description

	for line := range strings.SplitSeq(settings, "\n") {
		what, value, _ := strings.Cut(line, ": ")
		var err error
		switch what {
		case "": // a blank line
		case "tests":
			x.pkg, x.run, _ = strings.Cut(value, " ")
			_, err = regexp.Compile(x.run)
		case "tags":
			x.tags = value
		case "seed":
			x.seed = value
		case "assertion":
			x.assertion = value
		case "hangs":
			x.hangs = value == "yes"
		default:
			err = fmt.Errorf("unknown line %q", line)
		}

		if err != nil {
			return x, err
		}
	}

	for _, m := range changedFile.FindAllSubmatch(text, -1) {
		x.files = append(x.files, string(m[1]))
	}
	if x.description == "" || x.run == "" || len(x.files) == 0 {
		return x, errors.New("the patch lacks a description, a tests line or a change")
	}
	return x, nil
}

// errStale means that the patched source has changed, so the patch must be regenerated.
var errStale = errors.New("the patch no longer applies")

// overlay writes patched copies of the source files to dir, and returns the path of a file for go
// test -overlay.
func (x *seededBug) overlay(ctx context.Context, dir string) (string, error) {
	replace := map[string]string{}
	for _, name := range x.files {
		full, err := filepath.Abs(moduleFile(name))
		if err != nil {
			return "", err
		}

		text, err := os.ReadFile(full)
		if errors.Is(err, os.ErrNotExist) {
			return "", fmt.Errorf("%w: no %s", errStale, name)
		}

		to := filepath.Join(dir, moduleFile(name))
		if err = errors.Join(err, os.MkdirAll(filepath.Dir(to), 0o755)); err != nil {
			return "", err
		}
		if err := os.WriteFile(to, text, 0o644); err != nil {
			return "", err
		}
		replace[full] = to
	}

	// Requiring only one line of context keeps patches applicable for longer.
	cmd := exec.CommandContext(ctx, "git", "apply", "-C1", "-")
	cmd.Dir = dir
	cmd.Stdin = strings.NewReader(string(x.patch))

	// If dir is inside a repository, git would otherwise resolve the paths against its root.
	cmd.Env = append(slices.Clone(os.Environ()), "GIT_CEILING_DIRECTORIES="+filepath.Dir(dir))
	if out, err := cmd.CombinedOutput(); err != nil {
		if _, refused := errors.AsType[*exec.ExitError](err); refused && ctx.Err() == nil {
			return "", fmt.Errorf("%w: %s", errStale, strings.TrimSpace(string(out)))
		}
		return "", err
	}

	data, err := json.Marshal(map[string]any{"Replace": replace})
	if err != nil {
		return "", err
	}
	to := filepath.Join(dir, "overlay.json")
	return to, os.WriteFile(to, data, 0o644)
}
