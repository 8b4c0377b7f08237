package frontend

import (
	"math/rand/v2"
	"slices"
	"testing"

	"kvd/lsm/budget"
)

func TestBusyConnectionsGetEqualSharesOfTheWindow(t *testing.T) {
	for memory, admitted := range map[int64]int{4 << 30: 8192, 78 << 20: 2496, 32 << 20: 1024} {
		w, widths, total := NewWindow(budget.NewMemory(memory)), make([]int, 200), 0
		random := rand.New(rand.NewPCG(1, 1))
		for range 10 {
			for _, i := range random.Perm(len(widths)) {
				previous := widths[i]
				w.Add(-previous * w.Plain)
				widths[i] = w.Widen(MaxTogether, w.Plain, func(int) {})
				w.Add(widths[i] * w.Plain)
				total += widths[i] - previous
			}
		}
		if total < admitted*3/4 || total > admitted || slices.Max(widths) > 2*slices.Min(widths) {
			t.Errorf("%d of %d requests are in flight, with the widths %v", total, admitted, widths)
		}
	}
}
