package page

import (
	"testing"
	"time"
)

// after returns c with additional requests, whose latencies fall into the given histogram bucket.
func (c Counts) after(requests, failed uint64, bucket int) Counts {
	c.Requests, c.Failed = c.Requests+requests, c.Failed+failed
	c.Times[bucket] += requests
	return c
}

// TestHistoryDropsOldPoints checks that points expire after an hour, and that recording continues
// when the counts restart.
func TestHistoryDropsOldPoints(t *testing.T) {
	h, now, c := new(History), time.Now(), Counts{}
	for range hour + 100 {
		h.Add(now, c)
		now, c = now.Add(Tick), c.after(1000, 10, 40)
	}
	h.Add(now, Counts{}.after(500, 0, 40)) // the node was converted to a cluster
	points, failed := h.hour(now)
	if len(points) != hour || failed != uint64(hour-1)*10 {
		t.Errorf("%d points with %d failures", len(points), failed)
	}
	for i, p := range points {
		want := 100.0
		if i == len(points)-1 {
			want = 50
		}
		if p.rate != want || p.p50 < 512*time.Microsecond || p.p99 > 1024*time.Microsecond {
			t.Errorf("point %d: %+v", i, p)
		}
	}
	if points, _ := h.hour(now.Add(time.Hour)); len(points) != 1 {
		t.Errorf("an hour later there are %d points", len(points))
	}
}

func TestNumberFormats(t *testing.T) {
	const space = "\u00a0"
	for _, x := range []struct{ got, want string }{
		{count(0), "0"}, {count(0.3), "0.3"}, {count(12.4), "12"}, {count(12_345), "12,345"},
		{count(123_456), "123" + space + "k"}, {count(1_234_567), "1.23" + space + "M"},
		{size(0), "0" + space + "B"}, {size(999), "999" + space + "B"}, {size(999_700), "1.00" + space + "MB"},
		{size(12_840_000_000), "12.8" + space + "GB"},
		{span(147 * time.Microsecond), "147" + space + "µs"}, {span(1840 * time.Microsecond), "1.84" + space + "ms"},
		{span(90 * time.Second), "90" + space + "s"}, {span(3 * time.Hour), "3" + space + "h"},
		{span(80 * time.Hour), "3" + space + "days"}, {share(1, 0), "0%"},
		{count(roundUp(4100)), "6,000"}, {count(roundUp(10)), "10"},
	} {
		if x.got != x.want {
			t.Errorf("%q, want %q", x.got, x.want)
		}
	}
}
