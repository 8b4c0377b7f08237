package replication

import "testing"

// oneGoroutine skips a long test under the race detector, which has nothing to check in it.
func oneGoroutine(t *testing.T) {
	if raceEnabled {
		t.Skip("one goroutine; it runs without the race detector")
	}
}
