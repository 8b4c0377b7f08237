package procs

import (
	"testing"
	"time"
)

// TestFit is the life of a node with eight processors.
func TestController(t *testing.T) {
	f := controller{all: 8, current: 8}
	for i, c := range []struct {
		used      float64 // processors
		over      time.Duration
		looks     int
		announced bool
		want      int
	}{
		{0, time.Hour, 1, false, 8}, // idle: nothing is saved by fewer
		{0.4, intervalAll, 2, false, 8},
		{0.4, intervalAll, 1, false, 1}, // that was long enough
		{0.7, intervalReduced, 1000, false, 1},
		{0.85, intervalReduced, 7, false, 1}, // more than fits, for a moment
		{0.6, intervalReduced, 1, false, 1},
		{0.91, intervalReduced, 1, false, 8}, // too much
		{1.6, intervalAll, 2, false, 8},
		{7, intervalAll, 1, false, 8}, // the wait begins anew
		{1.6, intervalAll, 2, false, 8},
		{1.6, intervalAll, 1, false, 3},
		{1.6, intervalReduced, 100, true, 8}, // work that computes goes on
		{0.4, intervalReduced, 100, true, 8},
		{1.6, settleDelay, 1, false, 3},
		{4.4, intervalReduced, 1, false, 8},
		{4.4, settleDelay / 2, 1, false, 8},
		{0.4, settleDelay / 2, 1, false, 6}, // for half of the time so many were needed
		{0.4, intervalReduced, 7, false, 6},
		{0.4, intervalReduced, 1, false, 1},
		{0.4, lateSample, 1, false, 1},
		{0.4, lateSample + 1, 1, false, 8}, // it does not get what it wants, or looks would be in time
		{0.4, settleDelay, 1, false, 1},
		{0.85, intervalReduced, 7, false, 1},
		{0.85, intervalReduced, 1, false, 2}, // a little more, for long
		{0.01, intervalReduced, 7, false, 2},
		{0.01, intervalReduced, 1, false, 8}, // idle
		{6.1, intervalAll, 100, false, 8},
	} {
		for range c.looks {
			got := f.decide(c.used, c.over, c.announced)
			if got != c.want {
				t.Fatalf("%d: %d processors, want %d, %g in use", i, got, c.want, c.used)
			}
			f.current = got
			if few := f.interval() == intervalReduced; few != (got < 8) {
				t.Errorf("%d: with %d processors a pause of %v", i, got, f.interval())
			}
		}
	}
}
