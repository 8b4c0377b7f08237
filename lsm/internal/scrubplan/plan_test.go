package scrubplan

import (
	"testing"
	"time"
)

func TestRate(t *testing.T) {
	const period = 100 * time.Second
	item := func(bytes int64, read time.Duration) File {
		return File{Bytes: bytes, Read: read * time.Second}
	}
	for _, c := range []struct {
		name  string
		now   time.Duration
		items []File
		want  float64
	}{
		{"nothing", 0, nil, 0},
		{"all due at the end", 0, []File{item(100, 0), item(300, 0)}, 4},
		{"halfway through", 50, []File{item(200, 0), item(100, 10), item(100, 40)}, 5},
		{"the last one is far away", 0, []File{item(1000, 0), item(1, 90)}, 10},
		{"its neighbours are gone", 90, []File{item(100, 0)}, 10},
		{"overdue", 500, []File{item(100, 0)}, 64},
	} {
		if got := Rate(c.items, 0, c.now*time.Second, period); got < c.want*0.999 || got > c.want*1.001 {
			t.Errorf("%s: %v, want %v", c.name, got, c.want)
		}
	}
	if got := Pause(100, 10); got != 10*time.Second {
		t.Errorf("pause %v", got)
	}
	if got := Pause(1, 0); got < 24*time.Hour {
		t.Errorf("pause without a rate: %v", got)
	}
}
