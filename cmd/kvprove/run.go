package main

import (
	"bufio"
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"maps"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"text/tabwriter"
	"time"

	"github.com/dustin/go-humanize"
)

// counters maps the name of a counter to its sum.
type counters map[string]int64

func (f counters) add(other counters) {
	for name, n := range other {
		f[name] += n
	}
}

// result is the outcome of one suite.
type result struct {
	suite    string
	counters counters
	took     time.Duration
	failure  string // the end of the output, or "" if the suite passed
}

// runSuites runs the selected suites sequentially, so that each can use all processors.
func runSuites(ctx context.Context, s settings, temp string) error {
	var names []string
	total := 0
	for _, p := range suites {
		names = append(names, p.name)
		if s.wanted(p.name) {
			total += p.share
		}
	}

	if err := s.checkOnly(names); err != nil {
		return err
	}
	if s.list {
		return listSuites()
	}

	began := time.Now()
	var results []result
	for _, p := range suites {
		if !s.wanted(p.name) {
			continue
		}

		budget := s.budget * time.Duration(p.share) / time.Duration(total)
		fmt.Printf("%s  %-12s %v: %s\n", time.Now().Format("15:04:05"), p.name,
			budget.Round(time.Second), p.description)
		r, err := p.runFor(ctx, budget, temp)
		if ctx.Err() != nil {
			return ctx.Err()
		}
		if err != nil {
			return fmt.Errorf("%s: %w", p.name, err)
		}
		results = append(results, r)
		r.print(os.Stdout)
	}

	return reportTotals(s, results, time.Since(began))
}

func listSuites() error {
	w := tabwriter.NewWriter(os.Stdout, 0, 0, 2, ' ', 0)
	for _, p := range suites {
		fmt.Fprintf(w, "%s\t%s %s\t%s\n", p.name, p.pkg, p.run, p.description)
	}
	return w.Flush()
}

// reportTotals prints the summed counters and, with -record, saves them.
func reportTotals(s settings, results []result, took time.Duration) error {
	e := recordedRun{
		Date:     time.Now().UTC().Format("2006-01-02"),
		Commit:   commit(),
		Seconds:  int64(took.Seconds()),
		Counters: counters{},
	}

	for _, r := range results {
		e.Suites = append(e.Suites, r.suite)
		e.Counters.add(r.counters)
		if r.failure != "" {
			e.Failed = append(e.Failed, r.suite)
		}
	}

	fmt.Printf("\nAll suites, %v at %s\n", took.Round(time.Second), e.Commit)
	printCounters(os.Stdout, e.Counters)
	if s.record {
		if err := record(e); err != nil {
			return err
		}
	}

	if len(e.Failed) > 0 {
		return fmt.Errorf("failed: %s", strings.Join(e.Failed, ", "))
	}
	fmt.Println("passed: no lost writes, no incorrect results, no hangs")
	return nil
}

func (r *result) print(w io.Writer) {
	verdict := "passed"
	if r.failure != "" {
		verdict = "FAILED"
	}
	fmt.Fprintf(w, "          %-12s %s in %v\n", r.suite, verdict, r.took.Round(time.Second))
	printCounters(w, r.counters)
	if r.failure != "" {
		fmt.Fprintln(w, r.failure)
	}
}

func printCounters(w io.Writer, f counters) {
	for _, name := range slices.Sorted(maps.Keys(f)) {
		fmt.Fprintf(w, "%24s %s\n", humanize.Comma(f[name]), name)
	}
}

// slack is how long a suite may exceed its budget, to compile and to finish its current seed.
const slack = 10 * time.Minute

// runFor builds the suite's test binary in temp and runs it for budget. A suite that is marked as
// repeated runs again until the time is up, and the result has the counters of its last run.
func (p *suite) runFor(ctx context.Context, budget time.Duration, temp string) (result, error) {
	if p.pkg == "" {
		return fuzzAll(ctx, p.name, budget)
	}
	binary := filepath.Join(temp, p.name+".test")
	out, err := goCommand(ctx, "test", stripped, "-tags", p.tags, "-c", "-o", binary, p.pkg)
	if err != nil {
		return result{}, fmt.Errorf("%w\n%s", err, out)
	}
	for began := time.Now(); ; {
		r := p.runBinary(ctx, binary, budget)
		r.took = time.Since(began)
		if p.tests != repeated || r.failure != "" || r.took >= budget {
			return r, nil
		}
	}
}

// runBinary runs a test binary as go test does, in the directory of its package.
func (p *suite) runBinary(ctx context.Context, binary string, budget time.Duration) result {
	cmd := exec.CommandContext(ctx, binary, "-test.run", p.run, "-test.v", "-test.timeout",
		(budget + slack).String())
	if p.tests != repeated {
		cmd.Args = append(cmd.Args, "-budget", (budget / time.Duration(p.tests)).String())
	}

	seed := fmt.Sprint("KVD_TEST_SEED=", rand.Uint64N(1<<32)+1)
	cmd.Dir = moduleFile(p.pkg)
	cmd.Env = append(longFormEnv(), seed)

	// The logs of the nodes can follow a failed check, so the end of the output is not enough.
	log, err := os.CreateTemp("", "kvprove-"+p.name+"-*.log")
	if err != nil {
		return result{suite: p.name, failure: err.Error()}
	}

	out := &scanner{counters: counters{}}
	both := io.MultiWriter(out, log)
	cmd.Stdout = both
	cmd.Stderr = both
	if err = errors.Join(cmd.Run(), log.Close()); err == nil || ctx.Err() != nil {
		_ = os.Remove(log.Name()) // it is in the temporary directory
	}

	r := result{suite: p.name, counters: out.counters}
	switch {
	case err != nil:
		r.failure = fmt.Sprintf("%s\n%v with %s; the whole output is in %s", out.tail(), err, seed,
			log.Name())
	case out.passed == 0:
		r.failure = "no test ran: " + p.run
	}
	return r
}

// longFormEnv is the environment in which tests run at full size.
func longFormEnv() []string { return append(os.Environ(), "KVD_TEST_LONG=1") }

// stripped omits the debug information of a temporary binary, which takes half of the time of
// linking. Stack traces do not need it.
const stripped = "-ldflags=-s -w"

func goCommand(ctx context.Context, args ...string) ([]byte, error) {
	return exec.CommandContext(ctx, "go", args...).CombinedOutput()
}

// commit returns the abbreviated hash of HEAD, followed by + if the tree has uncommitted changes.
func commit() string {
	out, err := exec.Command("git", "rev-parse", "--short", "HEAD").Output()
	if err != nil {
		return "unknown"
	}
	name := strings.TrimSpace(string(out))
	if status, err := exec.Command("git", "status", "--porcelain").Output(); err == nil &&
		len(bytes.TrimSpace(status)) > 0 {
		name += "+"
	}
	return name
}

var (
	counterLine = regexp.MustCompile(`proof: (.+) (\d+)$`)
	passLine    = regexp.MustCompile(`^--- PASS`)
)

// scanner parses the output of a test binary as it is written.
type scanner struct {
	counters counters
	passed   int
	partial  []byte // an incomplete last line
	last     []string
}

// tailLines is how much of the output of a failed test is shown.
const tailLines = 60

// Write implements io.Writer.
func (s *scanner) Write(p []byte) (int, error) {
	s.partial = append(s.partial, p...)
	for {
		line, rest, ok := bytes.Cut(s.partial, []byte("\n"))
		if !ok {
			return len(p), nil
		}
		s.line(strings.TrimRight(string(line), "\r"))
		s.partial = append(s.partial[:0], rest...)
	}
}

func (s *scanner) line(line string) {
	if m := counterLine.FindStringSubmatch(line); m != nil {
		if n, err := strconv.ParseInt(m[2], 10, 64); err == nil {
			s.counters[m[1]] += n
		}
	}
	if passLine.MatchString(line) {
		s.passed++
	}
	s.last = append(s.last, line)
	if len(s.last) > tailLines {
		s.last = s.last[1:]
	}
}

func (s *scanner) tail() string { return strings.Join(s.last, "\n") }

// lines calls fn with each line of text.
func lines(text []byte, fn func(string)) {
	for in := bufio.NewScanner(bytes.NewReader(text)); in.Scan(); {
		fn(in.Text())
	}
}
