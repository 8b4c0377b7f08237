package bench

import (
	"testing"
	"time"
)

// Percentiles are correct for operations that take more than a minute, such as a full scan.
func TestPercentilesOfLongOperations(t *testing.T) {
	var r recorder
	r.reset()
	r.merge([]sample{{kind: Scan, took: int64(5 * time.Minute), end: int64(5 * time.Minute)}})
	p := time.Duration(r.kinds[Scan].took.ValueAtQuantile(50))
	if p < 299*time.Second || p > 301*time.Second {
		t.Errorf("p50 of an operation of five minutes is %v", p)
	}
}
