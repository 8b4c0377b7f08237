package gossip

import (
	"os"
	"testing"
)

// byForm selects the size of a test: with -short, by default, or with KVD_TEST_LONG set.
func byForm[T any](short, normal, long T) T {
	switch {
	case testing.Short():
		return short
	case os.Getenv("KVD_TEST_LONG") != "": // read during a test, so that the cache of go test sees it
		return long
	}
	return normal
}

// oneGoroutine skips a long test under the race detector, which has nothing to check in it.
func oneGoroutine(t *testing.T) {
	if raceEnabled {
		t.Skip("one goroutine; it runs without the race detector")
	}
}

// skipIfShort leaves a slow test out of the short form.
func skipIfShort(t *testing.T) {
	if testing.Short() {
		t.Skip("slow; it runs without -short")
	}
}
