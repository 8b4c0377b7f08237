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
	"time"
)

// exhibitDir has a patch for each seeded bug. A patch begins with lines for people and kvprove,
// which git passes over:
//
//	what goes wrong, in one line, and who shipped the like if it is known
//
//	tests: ./lsm ^TestCrash(AtEveryOperation|DuringRecovery)$
//	budget: 2m0s
//	hangs: yes
//
//	--- a/lsm/commit.go
//	+++ b/lsm/commit.go
//	...
//
// "tests" is where the tests are that must catch it, and a regular expression of them. With
// "budget" they go on with fresh seeds for so long, otherwise they run in their everyday form.
// "hangs" says that tests catch the bug by never ending.
const exhibitDir = "cmd/kvprove/museum"

// exhibit is a seeded bug.
type exhibit struct {
	name   string // of the file, without .patch
	story  string
	pkg    string
	run    string
	budget time.Duration
	hangs  bool
	patch  []byte   // all of the file
	files  []string // that it changes
}

func readExhibits() ([]exhibit, error) {
	names, err := filepath.Glob(filepath.Join(moduleFile(exhibitDir), "*.patch"))
	if err != nil {
		return nil, err
	}
	var all []exhibit
	for _, name := range names {
		text, err := os.ReadFile(name)
		if err != nil {
			return nil, err
		}
		x, err := parseExhibit(strings.TrimSuffix(filepath.Base(name), ".patch"), text)
		if err != nil {
			return nil, fmt.Errorf("%s: %w", name, err)
		}
		all = append(all, x)
	}
	return all, nil
}

var changedFile = regexp.MustCompile(`(?m)^--- a/(\S+)`)

func parseExhibit(name string, text []byte) (exhibit, error) {
	x := exhibit{name: name, patch: text}
	head, _, _ := strings.Cut(string(text), "\n--- a/")
	story, settings, _ := strings.Cut(head, "\n")
	x.story = story
	for line := range strings.SplitSeq(settings, "\n") {
		what, value, _ := strings.Cut(line, ": ")
		var err error
		switch what {
		case "":
		case "tests":
			x.pkg, x.run, _ = strings.Cut(value, " ")
			_, err = regexp.Compile(x.run)
		case "budget":
			x.budget, err = time.ParseDuration(value)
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
	if x.story == "" || x.run == "" || len(x.files) == 0 {
		return x, errors.New("the patch lacks a description, a tests line or a change")
	}
	return x, nil
}

// errStale is that the source has changed where the bug was: the patch wants to be made anew.
var errStale = errors.New("the patch no longer applies")

// overlay writes the changed source files to dir, and the description of them that the go command
// wants.
func (x *exhibit) overlay(ctx context.Context, dir string) (string, error) {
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
	// One line around a change is enough to find it: less often stale.
	cmd := exec.CommandContext(ctx, "git", "apply", "-C1", "-")
	cmd.Dir, cmd.Stdin = dir, strings.NewReader(string(x.patch))
	// A repository around dir would take the names for its own.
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
