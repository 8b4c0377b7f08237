package env

import (
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"kvd/cmd/kvprove/testform"
)

// Timers fire in order, never early and never for a finished operation. A caller that sleeps until
// next misses none.
func TestTimersFireInOrderAndOnTime(t *testing.T) {
	testform.Slow(t)
	testform.SkipRace(t, "one goroutine")
	r := rand.New(rand.NewPCG(1, 1))
	var all timers
	var now time.Duration
	waiting := map[uint64][]time.Duration{}
	add := func(id uint64) {
		at := now + time.Duration(r.Int64N(int64(time.Second)))
		if r.IntN(8) == 0 {
			at = now - time.Millisecond // already overdue
		}
		waiting[id] = append(waiting[id], at)
		all.add(timer{at, id})
	}
	runs := func(id uint64) bool { return waiting[id] != nil }
	for id := uint64(1); id < 20_000; id++ {
		add(id)
		if r.IntN(3) == 0 {
			add(id) // a second one
		}
		if r.IntN(2) == 0 {
			delete(waiting, 1+r.Uint64N(id)) // the operation has finished
		}
		now = min(now+time.Duration(r.Int64N(int64(time.Millisecond))), max(now, all.next()))
		last := time.Duration(0)
		for due, ok := all.due(now, runs); ok; due, ok = all.due(now, runs) {
			at := slices.Min(waiting[due])
			if at > now || at < last {
				t.Fatalf("at %v: the timer for %v fired after the one for %v", now, at, last)
			}
			last = at
			if waiting[due] = slices.DeleteFunc(waiting[due], func(x time.Duration) bool {
				return x == at
			}); len(waiting[due]) == 0 {
				delete(waiting, due)
			}
		}
		for id, ats := range waiting {
			if id%64 == 0 && slices.Min(ats) <= now {
				t.Fatalf("at %v: operation %d was not woken, although it was due at %v", now, id, slices.Min(ats))
			}
		}
	}
	for all.next() < Never {
		now = all.next()
		for id, ok := all.due(now, runs); ok; id, ok = all.due(now, runs) {
			delete(waiting, id)
		}
	}
	if len(waiting) > 0 || all.count() > 0 {
		t.Errorf("%d operations are never woken, %d timers never come", len(waiting), all.count())
	}
}
