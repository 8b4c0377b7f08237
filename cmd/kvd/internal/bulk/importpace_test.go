package bulk

import (
	"testing"
	"time"
)

// TestImportPace: a cluster that answers as fast to eight batches as to one gets eight; one whose
// processors are busy with one gets two at most, for more only wait.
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
