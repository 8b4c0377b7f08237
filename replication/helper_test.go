package replication

import "testing"

// oneGoroutine leaves out, with the race detector, a long test that has nothing for it.
func oneGoroutine(t *testing.T) {
	if raceEnabled {
		t.Skip("one goroutine; it runs without the race detector")
	}
}
