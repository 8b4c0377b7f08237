// Package testform selects how much the tests do. The default form is quick: it runs a sample of
// the seeds, and skips slow tests. The long form, which KVD_TEST_LONG=1 selects and CI runs, omits
// only the system tests. The flag -short makes the sample smaller still, for slow platforms. The
// package is not part of the stable API.
package testform

import (
	"cmp"
	"flag"
	"os"
	"path/filepath"
	"runtime"
	"strconv"
	"testing"
)

// IsLong reports whether the tests run in the long form. Call it during a test, so that the cache
// of "go test" sees the variable.
func IsLong() bool { return os.Getenv("KVD_TEST_LONG") != "" && !testing.Short() }

// Size selects the size of a test: with -short, by default, or in the long form.
func Size[T any](short, normal, long T) T {
	switch {
	case testing.Short():
		return short
	case IsLong():
		return long
	}
	return normal
}

// Seed returns the first seed of a randomized test. It is 1, so that an old bug does not fail an
// unrelated change, unless KVD_TEST_SEED is set. Kvprove sets that to a new value for each run.
func Seed(t testing.TB) uint64 {
	t.Helper()
	seed, err := strconv.ParseUint(cmp.Or(os.Getenv("KVD_TEST_SEED"), "1"), 10, 64)
	if err != nil {
		t.Fatalf("KVD_TEST_SEED: %v", err)
	}
	return seed
}

// RunsSlowTests is true in the long form, and if -run selects the tests.
func RunsSlowTests() bool {
	return IsLong() || flag.Lookup("test.run").Value.String() != ""
}

// Slow skips a test unless RunsSlowTests.
func Slow(t testing.TB) {
	t.Helper()
	if !RunsSlowTests() {
		t.Skip("slow; select it with -run, or set KVD_TEST_LONG=1")
	}
}

// SkipRace skips a test under the race detector, which would spend much time on it and find nothing
// that other tests do not.
func SkipRace(t testing.TB, why string) {
	t.Helper()
	if Race {
		t.Skipf("%s; it runs without the race detector", why)
	}
}

// SkipWindows skips a test on Windows, where its scenario cannot occur.
func SkipWindows(t testing.TB, why string) {
	t.Helper()
	if runtime.GOOS == "windows" {
		t.Skip(why)
	}
}

// HasSymlinks reports whether a test can create symbolic links. Windows requires a privilege for
// that, and Wine reports success without creating one.
func HasSymlinks(t testing.TB) bool {
	if runtime.GOOS != "windows" {
		return true
	}
	link := filepath.Join(t.TempDir(), "link")
	_ = os.Symlink("target", link)
	_, err := os.Readlink(link)
	return err == nil
}

// DisableAssertions makes replication behave as in a release build until the test ends; see package
// invariants. A test that measures a cost calls it before it starts a node, and is not parallel.
func DisableAssertions(t testing.TB) {
	f := flag.Lookup("invariants")
	if f == nil { // the binary links no package that has assertions
		return
	}
	before := f.Value.String()
	// Both values are valid for a boolean flag.
	_ = f.Value.Set("false")
	t.Cleanup(func() { _ = f.Value.Set(before) })
}
