package procs

import (
	"testing"
	"time"
)

// TestController runs a sequence of load samples on a machine with eight processors.
func TestController(t *testing.T) {
	f := controller{all: 8, current: 8}
	for i, c := range []struct {
		used      float64 // processors
		over      time.Duration
		looks     int
		announced bool
		want      int
	}{
		{0, time.Hour, 1, false, 8}, // idle: a reduction saves nothing
		{0.4, intervalAll, 2, false, 8},
		{0.4, intervalAll, 1, false, 1}, // settleDelay has passed
		{0.7, intervalReduced, 1000, false, 1},
		{0.85, intervalReduced, 7, false, 1}, // briefly above targetLoad
		{0.6, intervalReduced, 1, false, 1},
		{0.91, intervalReduced, 1, false, 8}, // above saturatedLoad
		{1.6, intervalAll, 2, false, 8},
		{7, intervalAll, 1, false, 8}, // restarts settleDelay
		{1.6, intervalAll, 2, false, 8},
		{1.6, intervalAll, 1, false, 3},
		{1.6, intervalReduced, 100, true, 8}, // announced work is running
		{0.4, intervalReduced, 100, true, 8},
		{1.6, settleDelay, 1, false, 3},
		{4.4, intervalReduced, 1, false, 8},
		{4.4, settleDelay / 2, 1, false, 8},
		{0.4, settleDelay / 2, 1, false, 6}, // the peak demand within settleDelay
		{0.4, intervalReduced, 7, false, 6},
		{0.4, intervalReduced, 1, false, 1},
		{0.4, lateSample, 1, false, 1},
		{0.4, lateSample + 1, 1, false, 8}, // a late sample indicates overload
		{0.4, settleDelay, 1, false, 1},
		{0.85, intervalReduced, 7, false, 1},
		{0.85, intervalReduced, 1, false, 2}, // persistently above targetLoad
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
