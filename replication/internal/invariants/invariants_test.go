package invariants

import (
	"flag"
	"testing"

	"kvd/cmd/kvprove/testform"
)

func TestEnabledInTests(t *testing.T) {
	isBenchmark := flag.Lookup("test.bench").Value.String() != ""
	if f := flag.Lookup("invariants"); f == nil || (f.DefValue == "true") == isBenchmark {
		t.Fatalf("the flag is %+v; with -bench: %v", f, isBenchmark)
	}

	before := Enabled
	t.Run("disabled", func(t *testing.T) {
		testform.DisableAssertions(t)
		if Enabled {
			t.Error("assertions are enabled")
		}
	})
	if Enabled != before {
		t.Error("the setting outlives the test that disabled assertions")
	}
}

func TestOnlyOwnTestsEnable(t *testing.T) {
	for path, want := range map[string]bool{
		"kvd/replication.test": true, "kvd/cmd/kvd": false, "example.com/app.test": false, "": false,
	} {
		if got := isOwnTest(path); got != want {
			t.Errorf("isOwnTest(%q) = %v", path, got)
		}
	}
	for arg, want := range map[string]bool{"-test.bench=.": true, "-test.bench": true, "-test.benchtime=1x": false} {
		if got := isBenchmarkFlag(arg); got != want {
			t.Errorf("isBenchmarkFlag(%q) = %v", arg, got)
		}
	}
}

func TestViolationNamesTheInvariant(t *testing.T) {
	Assert(true, "this one holds")
	defer func() {
		if err, _ := recover().(error); err == nil || err.Error() != "invariant violated: two is odd" {
			t.Errorf("panicked with %v", err)
		}
	}()
	Assert(false, "two is odd")
}
