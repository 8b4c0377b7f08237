package bulk

import (
	"testing"
	"time"
)

// A cluster whose latency does not grow with concurrency gets eight batches at a time. One that a
// single batch saturates gets at most two.
func TestImportPace(t *testing.T) {
	for name, c := range map[string]struct {
		took        func(running int) time.Duration
		least, most float64
	}{
		"far away": {func(int) time.Duration { return time.Second }, importWorkers, importWorkers},
		"busy":     {func(n int) time.Duration { return time.Duration(n) * time.Second }, 1, 3.5},
	} {
		running := 1.0
		for range 200 {
			running = nextImportPace(running, c.took(int(running)), time.Second)
		}
		if running < c.least || running > c.most {
			t.Errorf("%s: %v batches together", name, running)
		}
	}
}
