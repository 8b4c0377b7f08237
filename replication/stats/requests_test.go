package stats

import (
	"testing"
	"time"
)

func TestBuckets(t *testing.T) {
	for _, c := range []struct {
		d    time.Duration
		want int
	}{{0, 0}, {time.Microsecond, 0}, {time.Microsecond + 1, 1}, {2 * time.Microsecond, 1},
		{3 * time.Microsecond, 2}, {time.Hour, DurationBuckets - 1}} {
		if got := bucketOf(c.d); got != c.want {
			t.Errorf("bucketOf(%v) = %d, want %d", c.d, got, c.want)
		}
	}
	for i := range DurationBuckets - 1 {
		if b := BucketBound(i); bucketOf(b) != i || bucketOf(b+1) != i+1 {
			t.Errorf("bucket %d does not end at %v", i, b)
		}
	}
}

// Slowest estimates p99 to within the resolution of the histogram.
func TestSlowestRequests(t *testing.T) {
	for _, slow := range []time.Duration{300 * time.Nanosecond, 3 * time.Microsecond, 900 * time.Microsecond,
		7 * time.Millisecond, 8200 * time.Microsecond, 3 * time.Second} {
		var counters Counters
		for i := range 10_000 {
			took := slow / 3
			if i%50 == 0 {
				took = slow
			}
			counters.Record(took, true)
		}
		var times RequestTimes
		counters.AddTo(&times)
		got := time.Duration(times.Slowest(0.01))
		if off := float64(got)/float64(slow) - 1; max(off, -off) > 0.25 && slow > time.Microsecond {
			t.Errorf("%v, not %v", got, slow)
		}
	}
}
