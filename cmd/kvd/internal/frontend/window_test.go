package frontend

import (
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"kvd/lsm/budget"
)

func TestBusyConnectionsGetEqualSharesOfTheWindow(t *testing.T) {
	for memory, admitted := range map[int64]int{4 << 30: 8192, 78 << 20: 2496, 32 << 20: 1024} {
		w, widths, total := NewWindow(budget.NewMemory(memory), nil), make([]int, 200), 0
		random := rand.New(rand.NewPCG(1, 1))
		for range 10 {
			for _, i := range random.Perm(len(widths)) {
				previous := widths[i]
				w.Release(previous*w.Plain, 0)
				widths[i] = w.Widen(MaxTogether, w.Plain, func(int) {})
				w.Take(widths[i] * w.Plain)
				total += widths[i] - previous
			}
		}
		if total < admitted*3/4 || total > admitted || slices.Max(widths) > 2*slices.Min(widths) {
			t.Errorf("%d of %d requests are in flight, with the widths %v", total, admitted, widths)
		}
	}
}

func TestWindowShrinksOnlyWhileItIsFullAndSlow(t *testing.T) {
	w := NewWindow(nil, nil)
	whole := w.Allowance()
	for _, c := range []struct {
		name    string
		percent int
		took    time.Duration
		want    int
	}{
		{"distant replicas", 100, 500 * time.Millisecond, whole},
		{"a slow partition", 50, 5 * time.Second, whole},
		{"starved nodes", 100, 2 * time.Second, whole / 8},
		{"recovery", 100, time.Millisecond, whole},
	} {
		w.Take(c.percent * (windowSize / 100))
		for range c.percent {
			w.Release(windowSize/100, c.took)
		}
		if got := w.Allowance(); got != c.want {
			t.Errorf("after %s, a step may take %d, want %d", c.name, got, c.want)
		}
	}
}

// All requests of a hundred steps end at once, as they do when they share a commit.
func TestCompetingStepsShareWhatABatchFrees(t *testing.T) {
	const steps, ended, width = 1000, 100, 4
	w := NewWindow(budget.NewMemory(4<<30), nil)
	for range steps {
		w.BeginStep(width * w.Command)
	}
	for range ended {
		w.EndStep(width*w.Command, 0)
	}
	var widths []int
	for range ended {
		widths = append(widths, max(w.Allowance()/w.Command, 1))
		w.BeginStep(widths[len(widths)-1] * w.Command)
	}
	if slices.Max(widths) > 3*width {
		t.Errorf("the next steps have the widths %v", widths)
	}
}
