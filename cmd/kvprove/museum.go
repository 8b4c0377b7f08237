package main

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"time"
)

const (
	// bugTimeout limits the tests of one seeded bug. It is generous, because a busy machine must
	// not make a bug appear to survive.
	bugTimeout = 11 * time.Minute
	// hangTimeout replaces bugTimeout for a bug that is expected to make its tests hang.
	hangTimeout = 90 * time.Second
)

// bugResult is the outcome of running the tests against one seeded bug.
type bugResult struct {
	seededBug
	caught   bool
	by       string // the first test that failed
	violated string // the invariant whose assertion failed, if any
	took     time.Duration
}

func (c *bugResult) verdict() string {
	switch {
	case c.caught && c.violated != "":
		return fmt.Sprintf("caught by an assertion in %s: %s", c.by, c.violated)
	case c.caught:
		return "caught by " + c.by
	case c.by != "":
		return fmt.Sprintf("NOT CAUGHT by the assertion %q, but %s fails: %s", c.assertion, c.by,
			cmp.Or(c.violated, "no assertion is violated"))
	}
	return "NOT CAUGHT by " + c.run
}

// runMuseum implements -museum. It applies each selected seeded bug (see seeded_bug.go), runs the
// tests that must catch it, and fails if they pass or the patched source does not compile.
func runMuseum(ctx context.Context, s settings, temp string) error {
	all, err := readSeededBugs()
	if err != nil {
		return err
	}

	var names []string
	for _, x := range all {
		names = append(names, x.name)
	}
	if err := s.checkOnly(names); err != nil {
		return err
	}
	if s.record && s.only != "" {
		return errors.New("-record requires all seeded bugs; remove -only")
	}

	var results []bugResult
	var missed, stale []string
	caught := 0
	for _, x := range all {
		if !s.wanted(x.name) {
			continue
		}
		if s.list {
			fmt.Printf("%-34s %s\n", x.name, x.summary(ctx, filepath.Join(temp, x.name)))
			continue
		}

		c, err := x.buildAndTest(ctx, temp)
		switch {
		case ctx.Err() != nil:
			return ctx.Err()
		case errors.Is(err, errStale): // not a gap in the tests, so it does not fail the run
			stale = append(stale, x.name)
			fmt.Printf("%-34s %v\n", x.name, err)
			continue
		case err != nil:
			missed = append(missed, x.name)
			fmt.Printf("%-34s %v\n", x.name, err)
			continue
		}

		if c.caught {
			caught++
		} else {
			missed = append(missed, x.name)
		}
		fmt.Printf("%-34s %5.1f s  %s\n", x.name, c.took.Seconds(), c.verdict())
		results = append(results, c)
	}

	if s.list {
		return nil
	}

	fmt.Printf("%d caught, %d not caught\n", caught, len(missed))
	if len(stale) > 0 {
		fmt.Printf("%d no longer apply: %s\n", len(stale), strings.Join(stale, ", "))
	}

	if s.record {
		page := renderMuseum(results, stale)
		if err := saveResult("museum.md", os.O_TRUNC, page); err != nil {
			return err
		}
	}

	if len(missed) > 0 {
		return fmt.Errorf("bugs that the tests missed: %s", strings.Join(missed, ", "))
	}
	return nil
}

// summary returns the tests of the bug, or the reason why its patch cannot be applied in dir.
func (x *seededBug) summary(ctx context.Context, dir string) string {
	if _, err := x.overlay(ctx, dir); err != nil {
		return err.Error()
	}
	return x.pkg + " " + x.run
}

// buildAndTest builds the tests with the bug applied and runs them.
func (x *seededBug) buildAndTest(ctx context.Context, temp string) (bugResult, error) {
	c := bugResult{seededBug: *x}
	dir, err := os.MkdirTemp(temp, "bug")
	if err != nil {
		return c, err
	}
	defer os.RemoveAll(dir)

	overlayFile, err := x.overlay(ctx, dir)
	if err != nil {
		return c, err
	}

	binary := filepath.Join(dir, "with.test")
	out, err := goCommand(ctx, "test", stripped, "-overlay", overlayFile, "-tags", x.tags, "-c",
		"-o", binary, x.pkg)
	if err == nil && filepath.Base(x.pkg) == "systemtest" {
		// These tests build kvd themselves, and a failure to do so must not count as a caught bug.
		out, err = goCommand(ctx, "build", stripped, "-overlay", overlayFile, "-o", dir,
			"./cmd/kvd")
	}

	if err != nil {
		return c, fmt.Errorf("does not compile: %w\n%s", err, out)
	}
	return c, c.runTests(ctx, binary, overlayFile)
}

// runTests runs the test binary. A timeout catches the bug only if hangs is set.
func (c *bugResult) runTests(ctx context.Context, binary, overlayFile string) error {
	limit := bugTimeout
	if c.hangs {
		limit = hangTimeout
	}

	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()

	cmd := exec.CommandContext(ctx, binary, "-test.run", c.run, "-test.failfast", "-test.v")
	if c.seed != "" {
		cmd.Args = append(cmd.Args, "-sim.seed", c.seed)
	}

	cmd.Dir = moduleFile(c.pkg)
	cmd.Env = longFormEnv()
	// The system tests build kvd themselves, and that binary must have the bug too.
	cmd.Env = append(cmd.Env, "GOFLAGS="+os.Getenv("GOFLAGS")+" '-overlay="+overlayFile+"'")
	cmd.WaitDelay = 5 * time.Second
	began := time.Now()
	out, err := cmd.CombinedOutput()
	c.took = time.Since(began)
	if _, failed := errors.AsType[*exec.ExitError](err); err != nil && !failed &&
		!errors.Is(err, exec.ErrWaitDelay) {
		return err
	}

	if ctx.Err() != nil && !c.hangs {
		return nil
	}

	if err == nil {
		if !bytes.Contains(out, []byte("--- PASS")) {
			return fmt.Errorf("no test matches %s", c.run)
		}
		return nil
	}

	c.noteFailure(out, ctx.Err() != nil)
	return nil
}

// noteFailure judges the output of tests that have failed. Seeds run in parallel, so it may report
// several violated invariants.
func (c *bugResult) noteFailure(out []byte, hung bool) {
	c.by = failedTest(out, hung)
	c.caught = c.assertion == ""
	for _, m := range violationLine.FindAllSubmatch(out, -1) {
		c.violated = string(m[1])
		if strings.Contains(c.violated, c.assertion) {
			c.caught = true
			return
		}
	}
}

var (
	failLine  = regexp.MustCompile(`(?m)^\s*--- FAIL: ([^\s/]+)`)
	panicLine = regexp.MustCompile(`(?m)^(?:panic|fatal error): (.*)$`)
	runLine   = regexp.MustCompile(`(?m)^=== (?:RUN|CONT) +([^\s/]+)`)

	// The runtime appends a remark in brackets to a panic that was recovered.
	violationLine = regexp.MustCompile(`(?m)invariant violated: (.*?)(?: \[recovered.*)?\r?$`)
)

// failedTest extracts the name of the failed test from the output of a test binary.
func failedTest(out []byte, hung bool) string {
	if m := failLine.FindSubmatch(out); m != nil {
		return string(m[1])
	}
	name := "?"
	if m := runLine.FindAllSubmatch(out, -1); m != nil {
		name = string(m[len(m)-1][1])
	}
	switch {
	case hung:
		return name + " (it hangs)"
	case panicLine.Match(out) && !violationLine.Match(out):
		return name + " (panic)"
	}
	return name
}

func renderMuseum(results []bugResult, stale []string) []byte {
	var b bytes.Buffer
	b.WriteString("# Seeded bugs\n\n" +
		"Each row is a deliberate bug and the test that caught it. " +
		"Generated by\n`go run ./cmd/kvprove -museum -record`; the edits are patches in " +
		"[cmd/kvprove/museum](../museum).\n" +
		"A bug that is not caught fails the run. " +
		"The times are of one run on two cores,\nwithout compiling.\n\n" +
		"| bug | what it does | caught by | after |\n|---|---|---|---:|\n")

	caught := 0
	for _, c := range results {
		by := "**not caught**"
		if c.caught {
			caught++
			by = fmt.Sprintf("%s `%s`", strings.TrimPrefix(c.pkg, "./"), c.by)
			if c.violated != "" {
				by += ", by the assertion that " + c.violated
			}
		}
		fmt.Fprintf(&b, "| %s | %s | %s | %.1f s |\n", c.name, c.description, by, c.took.Seconds())
	}

	fmt.Fprintf(&b, "\n%d of %d are caught.\n", caught, len(results))
	if len(stale) > 0 {
		fmt.Fprintf(&b, "\nOmitted because their patches no longer apply: %s.\n",
			strings.Join(stale, ", "))
	}
	return b.Bytes()
}
