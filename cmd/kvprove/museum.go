package main

import (
	"bytes"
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

const museumPage = "docs/museum.md"

// exhibitBudget is enough for most: the everyday form of a test on a busy machine.
const exhibitBudget = time.Minute

// catch is what became of one exhibit.
type catch struct {
	exhibit
	caught bool
	by     string // the first test that failed
	took   time.Duration
}

func runMuseum(ctx context.Context, s settings, temp string) error {
	all, err := readExhibits()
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
		return errors.New("-record writes of all exhibits: leave out -only")
	}
	var catches []catch
	var missed, stale []string
	caught := 0
	for _, x := range all {
		if !s.wanted(x.name) {
			continue
		}
		if s.list {
			fmt.Printf("%-34s %s\n", x.name, x.about(ctx, filepath.Join(temp, x.name)))
			continue
		}
		c, err := x.show(ctx, temp)
		switch {
		case ctx.Err() != nil:
			return ctx.Err()
		case errors.Is(err, errStale): // no hole in the tests, but one less to try them with
			stale = append(stale, x.name)
			fmt.Printf("%-34s %v\n", x.name, err)
			continue
		case err != nil:
			missed = append(missed, x.name)
			fmt.Printf("%-34s %v\n", x.name, err)
			continue
		}
		verdict := "caught by " + c.by
		if c.caught {
			caught++
		} else {
			verdict = "NOT CAUGHT by " + x.run
			missed = append(missed, x.name)
		}
		fmt.Printf("%-34s %5.1f s  %s\n", x.name, c.took.Seconds(), verdict)
		catches = append(catches, c)
	}
	if s.list {
		return nil
	}
	fmt.Printf("%d caught, %d not caught\n", caught, len(missed))
	if len(stale) > 0 {
		fmt.Printf("%d do not apply any more: %s\n", len(stale), strings.Join(stale, ", "))
	}
	if s.record {
		page := renderMuseum(catches, stale)
		if err := os.WriteFile(moduleFile(museumPage), page, 0o644); err != nil {
			return err
		}
	}
	if len(missed) > 0 {
		return fmt.Errorf("holes in the tests: %s", strings.Join(missed, ", "))
	}
	return nil
}

// about names the tests, or says why the bug cannot be seeded. It tries that in dir.
func (x *exhibit) about(ctx context.Context, dir string) string {
	if _, err := x.overlay(ctx, dir); err != nil {
		return err.Error()
	}
	return x.pkg + " " + x.run
}

// show builds the tests with the bug in and runs them.
func (x *exhibit) show(ctx context.Context, temp string) (catch, error) {
	c := catch{exhibit: *x}
	dir, err := os.MkdirTemp(temp, "exhibit")
	if err != nil {
		return c, err
	}
	defer os.RemoveAll(dir)
	description, err := x.overlay(ctx, dir)
	if err != nil {
		return c, err
	}
	binary := filepath.Join(dir, "with.test")
	out, err := goCommand(ctx, "test", "-overlay", description, "-c", "-o", binary, x.pkg)
	if err != nil {
		return c, fmt.Errorf("does not compile: %w\n%s", err, out)
	}
	return c, c.judge(ctx, binary)
}

// judge runs the tests within the budget. Running out of it is no catch, unless hanging is the bug.
func (c *catch) judge(ctx context.Context, binary string) error {
	budget := c.budget
	args := []string{"-test.run", c.run, "-test.failfast", "-test.v"}
	if budget == 0 {
		budget = exhibitBudget
	} else {
		args = append(args, "-budget", budget.String())
	}
	ctx, cancel := context.WithTimeout(ctx, budget+budget/2)
	defer cancel()
	cmd := exec.CommandContext(ctx, binary, args...)
	cmd.Dir, cmd.Env = moduleFile(c.pkg), longFormEnv()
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
			return fmt.Errorf("no test is called %s", c.run)
		}
		return nil
	}
	c.caught = true
	c.by = failedTest(out, ctx.Err() != nil)
	return nil
}

var (
	failLine  = regexp.MustCompile(`(?m)^\s*--- FAIL: ([^\s/]+)`)
	panicLine = regexp.MustCompile(`(?m)^(?:panic|fatal error): (.*)$`)
	runLine   = regexp.MustCompile(`(?m)^=== (?:RUN|CONT) +([^\s/]+)`)
)

// failedTest finds the name of the test that failed in its output.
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
	case panicLine.Match(out):
		return name + " (panic)"
	}
	return name
}

func renderMuseum(catches []catch, stale []string) []byte {
	var b bytes.Buffer
	b.WriteString("# The bug museum\n\n" +
		"Each line is a bug that was put into the source on purpose, and the test that found it. " +
		"Made by\n`go run ./cmd/kvprove -museum -record`; the edits are patches in " +
		"[cmd/kvprove/museum](../cmd/kvprove/museum).\n" +
		"A bug that is not caught within its budget fails the run. " +
		"The times are of one run on two cores,\nwithout compiling.\n\n" +
		"| bug | what it does | caught by | after | budget |\n|---|---|---|---:|---:|\n")
	caught := 0
	for _, c := range catches {
		by := "**not caught**"
		if c.caught {
			caught++
			by = fmt.Sprintf("%s `%s`", strings.TrimPrefix(c.pkg, "./"), c.by)
		}
		budget := c.budget
		if budget == 0 {
			budget = exhibitBudget
		}
		fmt.Fprintf(&b, "| %s | %s | %s | %.1f s | %.0f s |\n", c.name, c.story, by,
			c.took.Seconds(), budget.Seconds())
	}
	fmt.Fprintf(&b, "\n%d of %d are caught.\n", caught, len(catches))
	if len(stale) > 0 {
		fmt.Fprintf(&b, "\nNot shown, because the source has changed where they were: %s.\n",
			strings.Join(stale, ", "))
	}
	return b.Bytes()
}
