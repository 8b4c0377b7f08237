package main

import (
	"flag"
	"testing"
)

// budget is how long each randomized test continues with new seeds. With 0, the test does a small,
// fixed amount of work.
var budget = flag.Duration("budget", 0, "time for each randomized test; 0 runs a fixed workload")

// count logs a counter that cmd/kvprove sums.
func count(t testing.TB, what string, n int64) {
	t.Helper()
	t.Logf("proof: %s %d", what, n)
}
