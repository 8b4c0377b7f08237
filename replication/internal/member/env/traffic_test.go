package env

import (
	"testing"
	"time"
)

// The equal samples of each batch once took the deviation to zero, so that the next batch was hedged.
func TestBatchesOfResponsesCauseFewHedges(t *testing.T) {
	var l latency
	var now time.Duration
	hedged := 0
	for batch := range 1000 {
		took := time.Duration(4+batch%3) * time.Millisecond
		if took > l.HedgeDelay() {
			hedged++
		}
		now += took
		for range 64 {
			l.NoteResponse(now, took)
		}
	}
	if hedged > 50 {
		t.Errorf("%d of 1,000 batches were hedged", hedged)
	}
}
