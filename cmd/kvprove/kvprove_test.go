package main

import (
	"bytes"
	"errors"
	"maps"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"kvd/cmd/kvprove/testform"
)

// inRoot runs the test in the root of the source tree, as kvprove is run.
func inRoot(t *testing.T) {
	t.Helper()
	t.Chdir("../..")
}

// A seeded bug whose patch or test no longer exists checks nothing.
func TestEverySeededBugApplies(t *testing.T) {
	testform.Slow(t)
	inRoot(t)
	all, err := readSeededBugs()
	if err != nil {
		t.Fatal(err)
	}
	for _, x := range all {
		if _, err := x.overlay(t.Context(), t.TempDir()); err != nil {
			t.Errorf("%s: %v", x.name, err)
		}
		top, _, _ := strings.Cut(x.run, "/")
		if !slices.ContainsFunc(testNames(t, x.pkg), regexp.MustCompile(top).MatchString) {
			t.Errorf("%s: no test in %s matches %s", x.name, x.pkg, x.run)
		}
	}
}

var testDeclaration = regexp.MustCompile(`(?m)^func ((?:Test|Fuzz)\w*)\(`)

// testNames lists the tests of the package in dir.
func testNames(t *testing.T, dir string) (names []string) {
	t.Helper()
	files, err := filepath.Glob(filepath.Join(dir, "*_test.go"))
	if err != nil {
		t.Fatal(err)
	}
	for _, file := range files {
		text, err := os.ReadFile(file)
		if err != nil {
			t.Fatal(err)
		}
		for _, m := range testDeclaration.FindAllSubmatch(text, -1) {
			names = append(names, string(m[1]))
		}
	}
	return names
}

func TestParseSeededBugs(t *testing.T) {
	inRoot(t)
	all, err := readSeededBugs()
	if err != nil || len(all) < 25 {
		t.Errorf("read %d seeded bugs, want at least 25; error: %v", len(all), err)
	}
	for _, text := range []string{"", "a description\n", "a description\n\ntests: ./lsm ^TestA$\n",
		"a description\n\ntests: ./lsm (\n\n--- a/x.go\n",
		"a description\n\nwhat: is this\n\n--- a/x.go\n"} {
		if x, err := parseSeededBug("none", []byte(text)); err == nil {
			t.Errorf("invalid patch %q was parsed as %+v", text, x)
		}
	}
}

const counterPatch = `counters are replaced instead of added

tests: ./cmd/kvprove ^TestRecordAppendsRuns$

--- a/cmd/kvprove/run.go
+++ b/cmd/kvprove/run.go
@@ -26,3 +26,3 @@
 	for name, n := range other {
-		f[name] += n
+		f[name] = n
 	}
`

// TestSeededBugIsCaught runs one seeded bug against a test that catches it, an unrelated test and a
// missing test, and then makes its patch stale.
func TestSeededBugIsCaught(t *testing.T) {
	if testing.Short() || os.Getenv("KVD_TEST_LONG") == "" {
		t.Skip("compiles and links three test binaries; set KVD_TEST_LONG=1 to run it")
	}
	inRoot(t)
	x, err := parseSeededBug("counters", []byte(counterPatch))
	if err != nil {
		t.Fatal(err)
	}
	c, err := x.buildAndTest(t.Context(), t.TempDir())
	if err != nil || !c.caught || c.by != "TestRecordAppendsRuns" {
		t.Errorf("caught: %v by %q, %v", c.caught, c.by, err)
	}
	x.run = "^TestPartsNameTests$"
	if c, err = x.buildAndTest(t.Context(), t.TempDir()); err != nil || c.caught {
		t.Errorf("caught by an unrelated test: %v by %q, %v", c.caught, c.by, err)
	}
	x.run = "^TestThatIsNotThere$"
	if _, err = x.buildAndTest(t.Context(), t.TempDir()); err == nil {
		t.Error("no error although no test ran")
	}
	x.patch = bytes.Replace(x.patch, []byte("+= n"), []byte("-= n"), 1)
	if _, err := x.buildAndTest(t.Context(), t.TempDir()); !errors.Is(err, errStale) {
		t.Errorf("stale patch: got %v, want errStale", err)
	}
}

func TestSeededBugRequiresItsAssertion(t *testing.T) {
	const (
		plain    = "--- FAIL: TestA (0.1s)\n"
		panicked = plain + "panic: invariant violated: rounds rise [recovered, repanicked]\n"
		twoSeeds = "=== RUN   TestA\n seed 1: invariant violated: keys are free\n" +
			"panic: invariant violated: rounds rise\n"
	)
	for _, test := range []struct{ header, out, want string }{
		{"", plain, "caught by TestA"},
		{"", panicked, "caught by an assertion in TestA: rounds rise"},
		{"assertion: rounds", panicked, "caught by an assertion in TestA: rounds rise"},
		{"assertion: rounds", twoSeeds, "caught by an assertion in TestA: rounds rise"},
		{"assertion: keys", panicked, `NOT CAUGHT by the assertion "keys", but TestA fails: rounds rise`},
		{"assertion: TestA", plain, `NOT CAUGHT by the assertion "TestA", but TestA fails: no assertion is violated`},
	} {
		x, err := parseSeededBug("bug", []byte("a bug\n\ntests: ./lsm ^TestA$\n"+test.header+"\n\n--- a/x.go\n"))
		if err != nil {
			t.Fatal(err)
		}
		c := bugResult{seededBug: x}
		c.noteFailure([]byte(test.out), false)
		if got := c.verdict(); got != test.want || c.caught != strings.HasPrefix(test.want, "caught") {
			t.Errorf("%q and %q: caught is %v, and the verdict is %s", test.header, test.out, c.caught, got)
		}
	}
}

// TestRecordRequiresAllSeededBugs checks that -record with -only is an error, because the results
// page must list all seeded bugs.
func TestRecordRequiresAllSeededBugs(t *testing.T) {
	inRoot(t)
	s := settings{museum: true, list: true, record: true, only: "ack-before-sync"}
	if err := runMuseum(t.Context(), s, t.TempDir()); err == nil {
		t.Error("-record with -only was accepted")
	}
}

func TestScannerSumsCounters(t *testing.T) {
	s := &scanner{counters: counters{}}
	out := "=== RUN   TestA\n    a_test.go:12: proof: crash points 12\n    a_test.go:13: proof: recov"
	for _, p := range []string{out, "eries 7\n--- PASS: TestA (0.1s)\n", "  proof: recoveries 3\n"} {
		if n, err := s.Write([]byte(p)); n != len(p) || err != nil {
			t.Fatal(n, err)
		}
	}
	if want := (counters{"crash points": 12, "recoveries": 10}); !maps.Equal(s.counters, want) {
		t.Errorf("%v, want %v", s.counters, want)
	}
	if s.passed != 1 {
		t.Errorf("%d tests passed", s.passed)
	}
}

func TestFailedSuiteKeepsItsWholeOutput(t *testing.T) {
	testform.SkipWindows(t, "the suite is a shell script")
	dir := t.TempDir()
	t.Setenv("TMPDIR", dir)
	for status, end := range []string{"exit 0", "exit 1"} {
		binary := filepath.Join(t.TempDir(), "suite")
		script := "#!/bin/sh\necho the cause; seq 1000; echo '--- PASS'; " + end
		if err := os.WriteFile(binary, []byte(script), 0o700); err != nil {
			t.Fatal(err)
		}
		r := (&suite{name: "s", pkg: ".", tests: 1}).runBinary(t.Context(), binary, 0)
		logs, _ := filepath.Glob(filepath.Join(dir, "*.log"))
		if len(logs) != status {
			t.Fatalf("%s left the logs %q: %s", end, logs, r.failure)
		}
		for _, name := range logs {
			text, err := os.ReadFile(name)
			if !bytes.HasPrefix(text, []byte("the cause")) || !strings.Contains(r.failure, name) {
				t.Errorf("%s has %.20q (error %v), and the report is %s", name, text, err, r.failure)
			}
		}
	}
}

func TestRecordAppendsRuns(t *testing.T) {
	t.Chdir(t.TempDir())
	sum := counters{}
	for range 2 {
		sum.add(counters{"kills": 3})
		if err := record(recordedRun{Counters: sum}); err != nil {
			t.Fatal(err)
		}
	}
	data, err := os.ReadFile(resultsDir + "/ledger.jsonl")
	first, second, _ := strings.Cut(string(data), "\n")
	if err != nil || !strings.Contains(first, `"kills":3`) || !strings.Contains(second, `"kills":6`) {
		t.Errorf("recorded %q, %v", data, err)
	}
}

// TestPartsNameTests checks that every suite in parts.go selects at least one test.
func TestPartsNameTests(t *testing.T) {
	inRoot(t)
	for _, p := range suites {
		if p.pkg == "" {
			continue
		}
		files, err := filepath.Glob(filepath.Join(p.pkg, "*_test.go"))
		if err != nil {
			t.Fatal(err)
		}
		run, found := regexp.MustCompile(p.run), false
		for _, file := range files {
			source, err := os.ReadFile(file)
			if err != nil {
				t.Fatal(err)
			}
			for _, name := range testName.FindAllSubmatch(source, -1) {
				found = found || run.Match(name[1])
			}
		}
		if !found {
			t.Errorf("%s: %s has no %s", p.name, p.pkg, p.run)
		}
	}
}

var testName = regexp.MustCompile(`(?m)^func (Test\w+)\(t \*testing\.T\)`)
