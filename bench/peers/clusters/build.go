package main

import (
	"bytes"
	"context"
	"crypto/sha256"
	"embed"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"time"
)

//go:embed driver/*.go
var driverSource embed.FS

const driverMain = `package main

import "kvd/bench/driver"

func main() { driver.Main() }
`

// build holds the paths of the binaries of one source tree.
type build struct{ kvd, driver string }

// buildSource builds a directory, a commit, or for "" the working tree of the current directory.
// The binaries stay in the cache, so the go command does not link them again.
func buildSource(ctx context.Context, source, cache string, grace time.Duration) (*build, error) {
	if cache == "" {
		user, err := os.UserCacheDir()
		if err != nil {
			return nil, err
		}
		cache = filepath.Join(user, "kvd-clusters")
	}

	cache, err := filepath.Abs(cache)
	if err != nil {
		return nil, err
	}

	tree, err := sourceTree(ctx, source, cache)
	if err != nil {
		return nil, err
	}

	bin := filepath.Join(cache, fmt.Sprintf("bin-%.8x-%v", sha256.Sum256([]byte(tree)), grace))
	if err := os.MkdirAll(bin, 0o755); err != nil {
		return nil, err
	}

	temp, err := os.MkdirTemp("", "clusters-driver")
	if err != nil {
		return nil, err
	}
	defer os.RemoveAll(temp)

	overlay, err := writeOverlay(temp, tree, grace)
	if err != nil {
		return nil, err
	}

	_, err = output(ctx, tree, "go", "build", "-trimpath", "-buildvcs=false", "-overlay", overlay,
		"-o", bin, "./cmd/kvd", "./bench/driver/kvdriver")
	return &build{filepath.Join(bin, "kvd"), filepath.Join(bin, "kvdriver")}, err
}

// sourceTree returns the directory with the source. It extracts a commit into the cache.
func sourceTree(ctx context.Context, source, cache string) (string, error) {
	if _, err := os.Stat(filepath.Join(source, "cmd", "kvd")); err == nil && source != "" {
		return filepath.Abs(source)
	}

	root, err := output(ctx, "", "git", "rev-parse", "--show-toplevel")
	if err != nil || source == "" {
		return root, err
	}

	commit, err := output(ctx, root, "git", "rev-parse", "--verify", "--end-of-options",
		source+"^{commit}")
	if err != nil {
		return "", fmt.Errorf("neither a source directory nor a commit: %w", err)
	}

	tree := filepath.Join(cache, commit)
	if _, err := os.Stat(tree); err == nil {
		return tree, nil
	}
	if err := os.MkdirAll(cache, 0o755); err != nil {
		return "", err
	}

	temp, err := os.MkdirTemp(cache, "partial")
	if err != nil {
		return "", err
	}
	defer os.RemoveAll(temp)

	archive := filepath.Join(temp, "source.tar")
	if _, err := output(ctx, root, "git", "archive", "--prefix=tree/", "-o", archive,
		commit); err != nil {
		return "", err
	}
	if _, err := output(ctx, temp, "tar", "-xf", archive); err != nil {
		return "", err
	}
	return tree, os.Rename(filepath.Join(temp, "tree"), tree)
}

// writeOverlay writes the driver's source to dir. It returns a file for "go build -overlay" that
// adds the source to tree, and sets the clock grace period unless it is 0, without changing tree.
func writeOverlay(dir, tree string, grace time.Duration) (string, error) {
	if err := os.CopyFS(dir, driverSource); err != nil {
		return "", err
	}

	names, err := fs.Glob(driverSource, "driver/*.go")
	if err != nil {
		return "", err
	}

	main := filepath.Join(dir, "main.go")
	files := map[string]string{filepath.Join(tree, "bench/driver/kvdriver/main.go"): main}
	for _, name := range names {
		if name != "driver/transfer.go" || hasTransfers(tree) {
			files[filepath.Join(tree, "bench", name)] = filepath.Join(dir, name)
		}
	}
	if err := os.WriteFile(main, []byte(driverMain), 0o644); err != nil {
		return "", err
	}

	if grace > 0 {
		patched := filepath.Join(dir, "grace.go")
		original, err := setClockGrace(tree, patched, grace)
		if err != nil {
			return "", err
		}
		files[original] = patched
	}

	text, err := json.Marshal(map[string]any{"Replace": files})
	if err != nil {
		return "", err
	}
	overlay := filepath.Join(dir, "overlay.json")
	return overlay, os.WriteFile(overlay, text, 0o644)
}

// hasTransfers reports whether a source tree is new enough for the workload transfer.
func hasTransfers(tree string) bool {
	_, err := os.Stat(filepath.Join(tree, "bench", "kvdbank"))
	return err == nil
}

// clockGrace matches the constant that keeps a node from purging expired values for ten minutes
// after its start. No flag of kvd changes it.
var clockGrace = regexp.MustCompile(`(?m)^(\s*[cC]lockGrace +=) \d+ \* time\.Minute`)

// setClockGrace finds the file with that constant and writes a copy with another value to patched.
func setClockGrace(tree, patched string, grace time.Duration) (original string, _ error) {
	for _, dir := range []string{"replication/internal/member/env", "replication"} {
		names, _ := filepath.Glob(filepath.Join(tree, dir, "*.go"))
		for _, name := range names {
			text, err := os.ReadFile(name)
			if err != nil {
				return "", err
			}
			if clockGrace.Match(text) {
				text = clockGrace.ReplaceAll(text, fmt.Appendf(nil, "$1 time.Duration(%d)", grace))
				return name, os.WriteFile(patched, text, 0o644)
			}
		}
	}
	return "", errors.New("-clock-grace: the source has no constant ClockGrace")
}

// output runs a program in dir and returns what it prints.
func output(ctx context.Context, dir, name string, args ...string) (string, error) {
	var stdout, stderr bytes.Buffer
	cmd := exec.CommandContext(ctx, name, args...)
	cmd.Dir = dir
	cmd.Stdout = &stdout
	cmd.Stderr = &stderr
	if err := cmd.Run(); err != nil {
		return "", fmt.Errorf("%s %s: %w: %s", name, args[0], err, bytes.TrimSpace(stderr.Bytes()))
	}
	return strings.TrimSpace(stdout.String()), nil
}
