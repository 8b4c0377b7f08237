package metamorphic

import (
	"flag"
	"testing"
)

// budget makes each randomized test continue with new seeds for that long. With 0, the tests do a small, fixed amount
// of work.
var budget = flag.Duration("budget", 0, "time for each test that searches; 0 is the short form")

// count logs a counter that cmd/kvprove sums.
func count(t testing.TB, what string, n int64) {
	t.Helper()
	t.Logf("proof: %s %d", what, n)
}
