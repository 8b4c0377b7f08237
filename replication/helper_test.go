package replication

import (
	"testing"

	"kvd/replication/internal/env"
)

// oneGoroutine skips a long test under the race detector, which has nothing to check in it.
func oneGoroutine(t *testing.T) {
	if raceEnabled {
		t.Skip("one goroutine; it runs without the race detector")
	}
}

// switches disable mechanisms of the core.
type switches = env.Switches
