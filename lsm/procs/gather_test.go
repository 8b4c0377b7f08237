package procs

import (
	"testing"
	"time"
)

// While a CPU-bound program makes every yield slow, almost all calls skip the yield. When the program ends, every call
// yields again.
func TestGathererSkipsSlowYields(t *testing.T) {
	var g Gatherer
	offers := func(turns int, each time.Duration) (n int) {
		for range turns {
			if !g.shouldSkip() {
				g.record(each)
				n++
			}
		}
		return n
	}
	if n := offers(10_000, 3*time.Millisecond); n > 100 {
		t.Errorf("%d of 10,000 turns waited for long", n)
	}
	offers(20*gatherSkips, 0)
	if n := offers(1000, 100*time.Microsecond); n != 1000 {
		t.Errorf("%d of 1,000 turns gather where that takes no time", n)
	}
	if offers(1, time.Second); offers(1000, 100*time.Microsecond) != 1000 {
		t.Error("one pause of the machine has turns go by")
	}
}
